"""Chooses the sequence length, batch size and epochs from the training conversations.

These are rules of thumb. A *row*, one sequence of a batch, holds nearly any
conversation whole, and the others continue in further rows. Little data gets short rows
and a small batch, so that the optimizer still takes many steps, and up to three epochs.
"""

import glob
import itertools
import math
import shlex
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from diamond.dsl.vocabulary import Chats, Transformer
from diamond.dsl.vocabulary.data import MAX_LOST
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.cli.fine_tuning.model import CONTEXT, BaseModel
from diamond.runtime.cli.fine_tuning.site_machines import ROWS_PER_SITE
from diamond.runtime.core.data.dataset import no_log
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.readers.records import (
    CSV_SUFFIXES,
    get_suffix,
    iter_records,
)
from diamond.runtime.core.data.sampling import Integers
from diamond.runtime.extensions.external_models.chats.dataset import (
    ChatDataset,
    open_chats,
    read_model_files,
)
from diamond.runtime.extensions.external_models.chats.fields import (
    guess_pair,
    guess_preferred,
    is_plain_text,
)
from diamond.runtime.extensions.external_models.chats.files import Reading, find_layout
from diamond.runtime.extensions.external_models.chats.overflow import (
    ACCEPT_LOSS,
    Overflow,
    ShortRowsError,
)
from diamond.runtime.extensions.external_models.chats.template import (
    JSON_ERRORS,
    TEMPLATE_FILES,
    read_settings,
)
from diamond.runtime.extensions.external_models.chats.tokens import (
    ChatEncoder,
    ChatTokens,
)
from diamond.runtime.failures import DataError, as_data_error

MIN_CONTEXT = 128
# A row is long enough for this share of the conversations, and of the answers' tokens.
WHOLE_SHARE = 0.99
EPOCH_STEPS = 40  # Rows and batches grow only while an epoch keeps so many steps.
ENOUGH_STEPS = 500  # The data is repeated only to get nearer to so many steps.
MAX_EPOCHS = 3
MAX_SENT_CHATS = 100  # A pipeline evaluates no more, since they cross its links.
ACCEPT_OPTION = "--max-lost 100"
NUM_SAMPLED = 100  # So many records are searched for the names of the fields.


@dataclass(frozen=True)
class Conversations:
    """A project's file of conversations.

    Attributes:
        project: The folder of the scheme.
        pattern: The value of `files`.
        lengths: The tokens of each conversation, up to the model's longest row.
        template: The value of `template`, or None for the model's own.
        drops_invalid: Whether some conversations cannot be used.
        fields: The value of `fields`, which is empty for a usual layout.
        max_lost: The value of `max_lost`, or None for its default.
    """

    project: Path
    pattern: str
    lengths: Integers
    template: str | None
    drops_invalid: bool
    fields: tuple[str, ...] = ()
    max_lost: float | None = None


@dataclass(frozen=True)
class Length:
    """The sizes of the data.

    Attributes:
        context: The tokens of a row.
        num_rows: The rows of an epoch.
        batch: The rows of a step.
        num_held_out: The rows of an evaluation.
        max_evaluated: The value of `max_evaluated`, or None for its default.
        overflow: What the rows lose, if they lose anything.
    """

    context: int
    num_rows: int
    batch: int
    num_held_out: int = 0
    max_evaluated: int | None = None
    overflow: Overflow | None = None

    @property
    def epochs(self) -> int:
        """The passes over the data."""
        return min(math.ceil(ENOUGH_STEPS * self.batch / self.num_rows), MAX_EPOCHS)

    @property
    def steps(self) -> int:
        """The steps of all epochs."""
        return math.ceil(self.epochs * (self.num_rows / self.batch))


def read_conversations(
    project: Path,
    name: str,
    model: BaseModel,
    note: NoteFn,
    *,
    fields: tuple[str, ...] = (),
    start: str | None = None,
    max_lost: float | None = None,
) -> Conversations:
    """Tokenizes a file of the project, or raises `DataError`.

    `start` is the project's folder with the adapters that the run starts from, if any.
    """
    pattern = glob.escape(name)
    fields = _choose_fields(project / name, fields)
    base = str(model.path.absolute())
    files = read_model_files(Chats(files=pattern), project, None, base)
    if template := _choose_template(files, project, start):
        config = Chats(files=pattern, template=template)
        files = read_model_files(config, project, None, base)

    def note_progress(text: str) -> None:
        # Warnings depend on the length of a row, and so wait until that is settled.
        if not text.startswith(as_warning("")):
            note(text)

    def read(*, drops_invalid: bool) -> Conversations:
        reading = Reading(fields=fields, drops_invalid=drops_invalid)
        encoder = ChatEncoder(files, model.max_context, reading)
        tokens = ChatTokens([project / name], encoder, project, note_progress)
        # A conversation that is divided even now asks for the longest of its rows.
        firsts = np.r_[0, tokens.lasts[:-1] + 1]
        lengths = np.maximum.reduceat(tokens.lengths, firsts).astype(np.int64)
        return Conversations(
            project, pattern, lengths, template, drops_invalid, fields, max_lost
        )

    try:
        return read(drops_invalid=False)
    except DataError as error:
        chats = read(drops_invalid=True)
        total = sum(1 for _ in iter_records(project / name))
        num_unusable = total - len(chats.lengths)
        if num_unusable > (MAX_LOST if max_lost is None else max_lost) * total:
            raise DataError(
                f"{num_unusable:,} of {total:,} conversations cannot be used, so fix "
                f"or remove them; the first is {error}"
            ) from None
        return chats


def _choose_template(
    files: dict[str, bytes], project: Path, start: str | None
) -> str | None:
    """Returns the value of `template`, or None if the model's `files` suffice."""
    with as_data_error("the settings of the tokenizer are corrupt", JSON_ERRORS):
        templates, _ = read_settings(files)
        # Adapters answer well only under the template that they were tuned with.
        for name in TEMPLATE_FILES:
            if start and (path := project / start / name).is_file():
                (tuned, _), _ = read_settings({name: path.read_bytes()})
                if tuned == templates[0]:
                    break
                if tuned:
                    return f"{start}/{name}"
    return None if all(templates) else "plain"


def _choose_fields(path: Path, given: tuple[str, ...]) -> tuple[str, ...]:
    """Returns a file's `fields`, or raises a `DataError` that names `--fields`."""
    sample = itertools.islice(iter_records(path), NUM_SAMPLED)
    records = [
        {key: x for key, x in record.items() if x is not None}
        for _, record in sample
        if isinstance(record, dict)
    ]
    names = list(dict.fromkeys(key for record in records for key in record))
    found = f"{path.name} has the fields {names!r:.200}"
    if given:
        if len(set(given).intersection(names)) < len(given):
            raise DataError(f"{found}: name some of these in --fields, each once")
        return given
    if not records or any(find_layout(record) for record in records):
        return ()
    if preferred := guess_preferred(records[0]):
        raise DataError(
            f"{found}, but Diamond does not learn from preferences: to learn only the "
            f"better answers, add --fields {shlex.quote(','.join(preferred))}"
        )
    if pair := guess_pair(dict.fromkeys(names)):
        return pair
    if is_plain_text(records[0]):
        raise DataError(
            f"{path.name} has plain texts and no conversations: give a file with "
            "questions and answers, or train on the texts with `data corpus` "
            "(docs/guides/corpora.md)"
        )
    advice = (
        "name those of the question and of the answer, as in --fields QUESTION,ANSWER, "
        "or the one that has a list of messages"
    )
    if get_suffix(path) in CSV_SUFFIXES:
        advice += "; the first line must name the columns, so remove any title above it"
    raise DataError(f"{found}: {advice}")


def choose_context(
    chats: Conversations, model: BaseModel, num_sites: int, *, is_on_cpu: bool
) -> int:
    """Returns the tokens of a row, before the cards' memory is considered."""
    if model.has_fixed_context:
        return model.max_context
    needed = max(np.quantile(chats.lengths, WHOLE_SHARE, method="higher"), MIN_CONTEXT)
    context: int = 2 ** math.ceil(math.log2(needed))
    # Only long rows keep a card busy. An import may yet turn out not to pack them.
    if model.packs and not is_on_cpu and not model.needs_import:
        affordable = chats.lengths.sum() / (EPOCH_STEPS * ROWS_PER_SITE * num_sites)
        while 2 * context <= min(affordable, CONTEXT):
            context *= 2
    return min(context, model.max_context)


def choose_max_evaluated(chats: Conversations, num_sites: int) -> int | None:
    """Returns the most conversations to evaluate, unless the default will do.

    A lower `held_out` would not do. It would follow from the size of the file, so a
    later project with fewer conversations would hold out some that this one learns.
    """
    expected = len(chats.lengths) * float(Chats(files=chats.pattern).held_out)
    return MAX_SENT_CHATS if num_sites > 1 and expected > MAX_SENT_CHATS else None


def choose_first_length(
    chats: Conversations, model: BaseModel, context: int, num_sites: int, note: NoteFn
) -> Length:
    """Calls `choose_length` with `context`, or with more if long answers need that.

    Raises:
        DataError: If too much is lost even with the longest rows.
    """
    if context < model.max_context:
        trial = _open_rows(replace(chats, max_lost=1.0), model, context, 1, no_log)
        context = min(trial.overflow.find_context(1 - WHOLE_SHARE), model.max_context)
    try:
        return choose_length(chats, model, context, num_sites, note)
    except ShortRowsError as error:
        if context < model.max_context:
            longer = min(2 * context, model.max_context)
            return choose_first_length(chats, model, longer, num_sites, note)
        raise DataError(
            f"{error.overflow.describe()}, and `new` gives this model no longer rows: "
            f"shorten the conversations, or accept the loss with {ACCEPT_OPTION}"
        ) from None
    except DataError as error:
        raise DataError(str(error).replace(ACCEPT_LOSS, ACCEPT_OPTION)) from None


def choose_length(
    chats: Conversations, model: BaseModel, context: int, num_sites: int, note: NoteFn
) -> Length:
    """Packs the conversations into rows, and returns the batch that suits them.

    Raises:
        ShortRowsError: If rows of `context` tokens lose too much of the answers.
    """
    data = _open_rows(chats, model, context, num_sites, note)
    num_rows = len(data.train_rows)
    # With fewer rows than stages, some stage would be idle at all times.
    batch = max(num_rows // EPOCH_STEPS, num_sites)
    batch = min(batch, ROWS_PER_SITE * num_sites, num_rows)
    return Length(
        context,
        num_rows,
        batch,
        num_held_out=len(data.held_out_rows),
        max_evaluated=choose_max_evaluated(chats, num_sites),
        overflow=data.overflow if data.overflow.find_context(0) > context else None,
    )


def _open_rows(
    chats: Conversations, model: BaseModel, context: int, num_sites: int, note: NoteFn
) -> ChatDataset:
    config = Chats(
        files=chats.pattern,
        batch=1,
        fields=chats.fields,
        pack=model.packs,
        template=chats.template,
        invalid="drop" if chats.drops_invalid else "refuse",
        max_lost=chats.max_lost,
    )
    if max_evaluated := choose_max_evaluated(chats, num_sites):
        config = replace(config, max_evaluated=max_evaluated)
    # Of a model, only the length of its rows and whether it packs them matter here.
    options = ReadOptions(
        chats.project,
        model=Transformer(context=context, positions="rope"),
        pretrained=str(model.path.absolute()),
        log=note,
    )
    return open_chats(config, options)
