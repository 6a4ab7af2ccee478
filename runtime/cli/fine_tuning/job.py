"""The settings of a LoRA fine-tuning, and the `.diamond` file that states them."""

import json
import math
import string
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.syntax.formatter import format_text
from diamond.dsl.vocabulary import Rotated
from diamond.runtime.cli.fine_tuning.model import CONTEXT, BaseModel
from diamond.runtime.cli.fine_tuning.site_machines import (
    ROWS_PER_SITE,
    SiteMachine,
    choose_precision,
    format_machines,
    list_cards,
)
from diamond.runtime.cli.new_templates import read_template

if TYPE_CHECKING:  # These import JAX, which a draft does not need.
    from diamond.runtime.cli.fine_tuning.adapters import Adapters
    from diamond.runtime.cli.fine_tuning.length import Conversations, Length

DRAFT_STEPS = 500
RANK = 16
MAX_EVALUATIONS = 10
# An evaluation sends its rows without a codec. With so many trained rows for each of
# them, evaluations take a twentieth of the uploads.
ROWS_PER_EVALUATION = 80


@dataclass(frozen=True)
class Job:
    """All that the scheme says.

    Attributes:
        file: The place of the scheme.
        model: The pretrained model.
        chats: The data.
        machines: Those of `--site`, of which the first has the data.
        length: The rows, the batch and the epochs.
        quantizes: Whether the frozen weights are rounded to NF4.
        pipeline: The strategy over the sites, if there are several.
        codec: The codec in `pipeline`, if it has one.
        adapters: Those from which the run starts, if any.
    """

    file: Path
    model: BaseModel
    chats: "Conversations"
    machines: tuple[SiteMachine, ...]
    length: "Length"
    quantizes: bool = False
    pipeline: str = "auto"
    codec: Rotated | None = None
    adapters: "Adapters | None" = None

    @property
    def num_sites(self) -> int:
        """The cards of all machines."""
        return len(list_cards(self.machines))

    def render(self) -> Source:
        """Returns the scheme."""
        length = self.length
        data = [f"files = {_quote(self.chats.pattern)}", f"batch = {length.batch}"]
        if self.chats.fields:
            data.append(f"fields = [{', '.join(map(_quote, self.chats.fields))}]")
        if name := self.chats.template:
            data.append(f"template = {name if name == 'plain' else _quote(name)}")
        if self.chats.drops_invalid:
            data.append("invalid = drop")
        if self.chats.max_lost is not None:
            data.append(f"max_lost = {100 * self.chats.max_lost:g} %")
        if length.max_evaluated:
            data.append(f"max_evaluated = {length.max_evaluated}")
        period = self._space_evaluations(1)
        archive = min(2 * period, length.steps)
        if self.num_sites > 1:  # Only then do the held-out rows cross a link.
            period = self._space_evaluations(max(length.num_held_out, 1))
        epochs = format_count(length.epochs, "epoch")
        return _fill_template(
            self.file,
            self.model,
            length.context,
            data="; ".join(data),
            lora=self._format_lora(),
            schedule=f"steps = {epochs}\nevaluate = {period}\narchive = {archive}",
            precision=choose_precision(self.machines),
            accumulate=f"accumulate = {length.batch}" if self.num_sites == 1 else "",
            machines=format_machines(
                self.machines,
                self.pipeline,
                first_machine_serves=True,
                codec=self.codec,
            ),
        )

    def _space_evaluations(self, num_rows: int) -> int:
        """Returns the steps between evaluations that each send so many rows."""
        steps = self.length.steps
        # One more evaluation precedes the first step.
        affordable = steps * self.length.batch // (ROWS_PER_EVALUATION * num_rows) - 1
        return math.ceil(steps / max(min(affordable, MAX_EVALUATIONS), 1))

    def _format_lora(self) -> str:
        arguments = [f"rank = {RANK}"]
        if adapters := self.adapters:
            arguments = [
                f"rank = {adapters.rank}",
                f"alpha = {adapters.alpha:g}",
                f"start = {_quote(adapters.folder)}",
            ]
            if adapters.tokens:
                arguments.append(f"tokens = {list(adapters.tokens)}")
        if self.quantizes:
            arguments.append("base = nf4")
        return ", ".join(arguments)


def render_draft(
    file: Path, model: BaseModel, chats: str, machines: tuple[SiteMachine, ...]
) -> Source:
    """Returns a scheme that leaves its layout to `diamondc plan`."""
    batch = ROWS_PER_SITE * len(list_cards(machines))
    return _fill_template(
        file,
        model,
        min(model.max_context, CONTEXT),
        data=f"files = {_quote(chats)}; batch = {batch}",
        lora=f"rank = {RANK}",
        # Epochs could not be planned without the tokenizer.
        schedule=f"steps = {DRAFT_STEPS}",
        precision=choose_precision(machines),
        accumulate="accumulate = auto",
        machines=format_machines(machines, "auto", first_machine_serves=False),
    )


def _fill_template(file: Path, base: BaseModel, context: int, **fields: str) -> Source:
    folder = _quote(base.folder)
    model = f"model transformer {{ context = {context} }}"
    pretrained = f"pretrained = {folder}"
    if base.is_imported:
        source = f"; source = {_quote(str(base.hub))}" if base.hub else ""
        model = f"model imported {{ folder = {folder}{source} }}"
        pretrained = ""
    text = string.Template(read_template("tuning.diamond")).substitute(
        fields, name=file.stem, model=model, pretrained=pretrained
    )
    return Source(str(file), format_text(Source(str(file), text)))


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)
