"""The settings of a new tuning, and the text of its scheme."""

import json
import math
import string
from dataclasses import dataclass
from pathlib import Path

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.syntax.formatter import format_text
from diamond.dsl.vocabulary import Rotated
from diamond.runtime.cli.fine_tuning.adapters import Adapters
from diamond.runtime.cli.fine_tuning.length import Conversations, Length
from diamond.runtime.cli.fine_tuning.model import BaseModel
from diamond.runtime.cli.fine_tuning.site_machines import (
    Home,
    choose_precision,
    format_machines,
    list_cards,
)
from diamond.runtime.cli.new_templates import read_template

MAX_EVALUATIONS = 10
# An evaluation sends its rows without a codec. With so many trained rows for each, even
# the smallest stays within the share of the uploads that `serve` allows.
ROWS_PER_EVALUATION = 80


@dataclass(frozen=True)
class Job:
    """All that the scheme says.

    Attributes:
        file: The place of the scheme.
        model: The pretrained model.
        chats: The data.
        homes: The machines, of which the first has the data.
        length: The rows, the batch and the epochs.
        quantizes: Whether the frozen weights are rounded to NF4.
        pipeline: The strategy over the sites, if there are several.
        codec: The codec in `pipeline`, if it has one.
        adapters: Those from which the run starts, if any.
    """

    file: Path
    model: BaseModel
    chats: Conversations
    homes: tuple[Home, ...]
    length: Length
    quantizes: bool = False
    pipeline: str = "auto"
    codec: Rotated | None = None
    adapters: Adapters | None = None

    @property
    def num_sites(self) -> int:
        """The cards of all homes."""
        return len(list_cards(self.homes))

    def render(self) -> Source:
        """Returns the scheme."""
        length = self.length
        folder = _quote(self.model.folder)
        model = f"model transformer {{ context = {length.context} }}"
        pretrained = f"pretrained = {folder}"
        if self.model.is_imported:
            hub = self.model.hub
            source = f"; source = {_quote(str(hub))}" if hub else ""
            model = f"model imported {{ folder = {folder}{source} }}"
            pretrained = ""
        data = [f"files = {_quote(self.chats.pattern)}", f"batch = {length.batch}"]
        if self.chats.fields:
            data.append(f"fields = [{', '.join(map(_quote, self.chats.fields))}]")
        if name := self.chats.template:
            data.append(f"template = {name if name == 'plain' else _quote(name)}")
        if self.chats.drops_invalid:
            data.append("invalid = drop")
        # One more evaluation precedes the first step.
        affordable = length.steps * length.batch // ROWS_PER_EVALUATION - 1
        period = math.ceil(length.steps / max(min(affordable, MAX_EVALUATIONS), 1))
        text = string.Template(read_template("tuning.diamond")).substitute(
            name=self.file.stem,
            model=model,
            data="; ".join(data),
            pretrained=pretrained,
            lora=self._format_lora(),
            epochs=format_count(length.epochs, "epoch"),
            evaluate=period,
            archive=min(2 * period, length.steps),
            precision=choose_precision(self.homes),
            accumulate=f"accumulate = {length.batch}" if self.num_sites == 1 else "",
            machines=format_machines(
                self.homes, self.pipeline, first_home_serves=True, codec=self.codec
            ),
        )
        return Source(str(self.file), format_text(Source(str(self.file), text)))

    def _format_lora(self) -> str:
        arguments = ["rank = 16"]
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


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)
