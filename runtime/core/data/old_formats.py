"""Holds the rules by which a run from an earlier release keeps reading its data.

A run's directory has a numbered *format*, which tells which release began it. The run's
weights fit the data as that release read it, even where it read wrongly. So a run keeps
the rules of the format in which it began, and warns where they misread something.
`Rules` lists every difference from today's reading, and each reader of data checks the
fields that concern it. The functions below are the old readers themselves, those for
text are in `corpus/old_runs.py`, and those for tables in `tables/files/format_1.py`.
"""

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from diamond.dsl.vocabulary.base.arguments import Unlisted
from diamond.dsl.vocabulary.data import Table, Text
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import (
    find_person_column,
    list_cohort_settings,
)
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import Framing, LogFn
from diamond.runtime.core.data.place import Place
from diamond.runtime.failures import as_data_error

# A run's first format is normally read from its checkpoints, but old checkpoints are
# deleted as it trains on. So a reader that has applied an old rule adds one of these
# markers to the run's `inputs.json`, where it lasts.
FORMAT_1_MARKER, FORMAT_2_MARKER = {"format": 1}, {"format": 2}
FORMAT_3_MARKER, FORMAT_4_MARKER = {"format": 3}, {"format": 4}


class Rules(NamedTuple):
    """The ways in which a run departs from how a new run reads its data.

    Attributes:
        widens_integers: Booleans and narrow integers become 32-bit integers.
        reads_raw_text: The bytes of every matching file count as text, even if the file
            is hidden or compressed. Wherever the bytes of the document separator occur,
            even inside a file, they end a document, and no token attends across them.
        reads_raw_images: Pixels of more than 8 bits are clipped at 255, and
            transparency is ignored. Any subfolder may be taken for a class, even
            `train`, `val` or the thumbnail folder `@eaDir`.
        guesses_types: pyarrow guesses the type of each column in each file of a table,
            so `01` is 1, and a column without a name is an input.
        misreads_configs: Some keys in the `config.json` of a pretrained model are
            ignored, which can give a different model (`restate_format_1`). The model's
            files are not checked.
        lacks_cohorts: In learning by sums, the values of a categorical column sort as
            text, and a row without a value counts as having the first in that order.
            The columns' means ignore the rows' weights, and `inputs = []` takes all
            columns.
        keeps_rough_errors: A regression stops as soon as its coefficients have
            converged. A new run makes a further pass over the rows, to compute more
            accurate standard errors.
        misreads_chats: A row of conversations has at most 512 tokens, unless the data
            sets a `context`. The template gets each conversation as the file has it,
            even if it then drops reasoning, and a tool's result inside an answer is
            learned. `masked`, `loss_mask`, a conversation's `label` or `weight`, and
            `chat_template_kwargs` are not read.
        draws_windows: Windows of text are drawn with replacement, and every file is one
            plain document, even if it has records or tokens.
        misreads_cells: A column of Stata, SPSS or SAS gives its codes as numbers, even
            if their labels are other numbers. A file of Stata 13 or older is read as
            Windows-1252. A number in single precision keeps its rounding error when it
            is converted to another unit or read as a time of survival, and a closing
            row of means is an example.
        protects_rows: Differential privacy protects single rows, even if the table has
            a `group`.
        holds_fp32: Frozen parameters stay in fp32 under `precision = bf16`.
        omits_first_tokens: A document lacks the tokens that its tokenizer puts first,
            and a single one with the separator inside turns off all masks. Records of
            up to 4 MiB reach the tokenizer whole.
        shuffles_windows: The windows of a corpus of any size are shuffled one by one,
            and not in blocks. A host therefore needs all tokens on its disk.
        place: Where in its data the run goes on. This alone does not follow from the
            run's format.
        misreads_tools: The caches of the library `datasets` count as data, datatrove's
            tokens as text, and bare tokens of 8 bits as having 16. Megatron's documents
            get no separator.
        is_unpadded: `zero` and `tensor` keep a parameter whole if their devices divide
            no dim of it. The state of rules and codecs is stored in that layout.
        is_unstacked: A deep model's blocks are updated one by one, which may round
            otherwise than their stack.
    """

    widens_integers: bool = False
    reads_raw_text: bool = False
    reads_raw_images: bool = False
    guesses_types: bool = False
    misreads_configs: bool = False
    lacks_cohorts: bool = False
    keeps_rough_errors: bool = False
    misreads_chats: bool = False
    draws_windows: bool = False
    misreads_cells: bool = False
    protects_rows: bool = False
    holds_fp32: bool = False
    omits_first_tokens: bool = False
    shuffles_windows: bool = False
    misreads_tools: bool = False
    is_unpadded: bool = False
    is_unstacked: bool = False
    place: Place = Place()

    def narrow(self, config: object) -> Rules:
        """Returns the rules that apply to the data with the settings `config`.

        The rules for tables are dropped for other data. They are also dropped for a
        table that uses a setting which the old release lacked, since that release
        cannot have read it. The same holds for the rules for text up to format 3.
        """
        if isinstance(config, Text) and (
            config.field
            or config.sources
            or not isinstance(config.held_out, int | float)
        ):
            return self._replace(reads_raw_text=False, draws_windows=False).narrow(None)
        if not isinstance(config, Table) or list_cohort_settings(config):
            return self._replace(guesses_types=False, lacks_cohorts=False)
        dialect = config.encoding, config.separator, config.header, config.quotes
        forms = config.decimal, config.dates, config.target_type, *config.missing_values
        is_plain = all(setting is None for setting in (*dialect, *forms))
        return self._replace(guesses_types=self.guesses_types and is_plain)

    def unset_empty_inputs[T](self, config: T, model: object) -> T:
        """Makes a table's `inputs = []` mean all columns, where it has that meaning.

        It means all columns under gradient descent, and in runs of formats 1 and 2 that
        learn by sums. In newer runs that learn by sums, it means no columns.
        """
        is_old = self.narrow(config).lacks_cohorts or find_regime(model).has_gradients
        if is_old and isinstance(config, Table) and config.inputs == ():
            return replace(config, inputs=Unlisted())
        return config

    def keep_unit(self, scheme: Scheme, log: LogFn) -> Scheme:
        """Returns the scheme with the unit of privacy that its run began with."""
        privacy, column = scheme.train.privacy, find_person_column(scheme)
        if not (self.protects_rows and column and privacy and privacy.unit is None):
            return scheme
        warning = as_warning(
            f"this run began with the row as its unit of privacy, and keeps it: to "
            f"protect each `{column}`, train in a new directory"
        )
        log(warning)
        train = replace(scheme.train, privacy=replace(privacy, unit="row"))
        return replace(scheme, train=train)


CURRENT = Rules()
FORMAT_6 = Rules(is_unpadded=True)
FORMAT_4 = FORMAT_6._replace(
    holds_fp32=True, omits_first_tokens=True, shuffles_windows=True, misreads_tools=True
)
FORMAT_3 = FORMAT_4._replace(
    misreads_chats=True, draws_windows=True, misreads_cells=True, protects_rows=True
)
FORMAT_2 = FORMAT_3._replace(lacks_cohorts=True, keeps_rough_errors=True)
FORMAT_1 = Rules._make([True] * len(Rules._fields))._replace(place=Place())


def find_rules(number: int | None) -> Rules:
    """Returns the rules of a run that began in the format with this number."""
    rules = {
        1: FORMAT_1,
        2: FORMAT_2,
        3: FORMAT_3,
        4: FORMAT_4,
        5: FORMAT_6,
        6: FORMAT_6,
    }
    return rules.get(number or 0, CURRENT)


def warn(log: LogFn, fault: str) -> None:
    """Tells the user of something that the run reads wrongly."""
    warning = as_warning(
        f"this run reads its data as diamondc 0.1.0 did, so {fault}: train "
        "in a new directory to read it correctly"
    )
    log(warning)


def is_hidden(name: str) -> bool:
    """Like `paths.is_hidden`, but keeps the thumbnails in folders such as `@eaDir`."""
    return name.startswith(".")


def decode_image(path: Path, framing: Framing) -> NDArray[np.uint8]:
    """Like `pixels.decode_image`, but clips at 255 and ignores transparency."""
    from PIL import Image, ImageOps  # Pillow is an optional dependency.

    from diamond.runtime.core.data.readers.pixels import READ_ERRORS

    message = f"{path} cannot be read as an image"
    with as_data_error(message, READ_ERRORS), Image.open(path) as image:
        upright = ImageOps.exif_transpose(image).convert("RGB")
        return np.asarray(upright.resize(framing.size[::-1], Image.Resampling.BILINEAR))


def warn_of_pixels(paths: Sequence[Path], log: LogFn) -> None:
    """Warns of the first image that has more than 8 bits, or is transparent."""
    from PIL import Image  # Pillow is an optional dependency.

    from diamond.runtime.core.data.readers.pixels import READ_ERRORS

    for path in paths:
        # An unreadable image is reported when it is decoded.
        with contextlib.suppress(*READ_ERRORS), Image.open(path) as image:
            if image.mode.startswith(("I", "F")):
                return warn(log, f"the shades of {path} are cut to 8 bits")
            if image.has_transparency_data:
                alpha = np.asarray(image.convert("RGBA").getchannel("A"))
                if alpha.min() < 255:
                    return warn(log, f"the transparency of {path} is ignored")
    return None
