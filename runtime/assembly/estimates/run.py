"""Writes the first section of `diamondc explain`, for the engine that suits a scheme.

It says whether the run fits, how long all of it takes, and what sets its pace. The
other sections have the details.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from diamond.compiler.program.explanation.explain_runs import tabulate_tariff
from diamond.dsl.diagnostics.wording import format_bytes, format_seconds, format_table
from diamond.dsl.vocabulary import Axis, Scheme
from diamond.dsl.vocabulary.queries.site_hardware import find_link, find_slowest_rates
from diamond.runtime.assembly.estimates.whole_run import WholeRun

NO_DEVICE = (
    "to learn whether the run fits and how long it takes, name a device, as with "
    "`--set hardware.device=a100`"
)
# These parts of a run need more words than their keys in JSON have.
_LABELS = {
    "copies": "copying them to the coordinator",
    "end": "collecting the final model",
}


def are_apart(scheme: Scheme, axes: Sequence[Axis], limit: float) -> bool:
    """Returns whether the members of the outermost `axes` are separate machines.

    They are if `device` lists each of them, or if the link of the last of these axes
    has less than `limit` bit/s.
    """
    num_listed = len(scheme.device) if isinstance(scheme.device, tuple) else 0
    rates = find_slowest_rates(find_link(scheme, axes[-1].name))
    return num_listed >= math.prod(x.size for x in axes) or rates.bandwidth < limit


class Answer(NamedTuple):
    """What a user wants to know before all else.

    Attributes:
        scheme: The scheme, with all lengths in steps.
        title: Names the way to run it.
        verdicts: The lines that say whether it fits.
        runs: The whole run at each tariff.
        busy: For each device and link, the seconds of a step for which it is busy.
        caveats: The lines that say what the price of this way to run leaves out.
    """

    scheme: Scheme
    title: str
    verdicts: Sequence[str]
    runs: Sequence[WholeRun]
    busy: dict[str, float]
    caveats: Sequence[str] = ()

    @property
    def pace(self) -> str:
        """The busiest device or link."""
        return max(self.busy, key=self.busy.__getitem__)

    def serialize(self) -> dict[str, Any]:
        """Returns the first tariff for JSON, in which a run without end has no time."""
        whole = self.runs[0]
        data = whole._asdict() | whole.run._asdict() | {"pace": self.pace}
        if math.isinf(whole.run.seconds):
            data |= dict.fromkeys(["seconds", "money", "parts"])
        internal = "run", "step", "links", "copies"
        return {k: x for k, x in data.items() if k not in internal}

    def describe(self) -> str:
        """Returns the section."""
        whole = self.runs[0]
        rows = []
        for each in self.runs:
            rows += tabulate_tariff(self.scheme, [each.run], "the whole run")
        rows[1:1] = [
            [f"  {_LABELS.get(part, part)}", format_seconds(seconds)]
            for part, seconds in whole.parts.items()
            if seconds
        ]
        lines = self.title, *self.verdicts, *format_table(rows)
        return "\n  ".join([*lines, *self._iter_notes(whole)])

    def _iter_notes(self, whole: WholeRun) -> Iterator[str]:
        step = max(whole.run.step.seconds, *whole.links.values(), 0.0)
        share = f"{min(self.busy[self.pace] / step, 1):.0%} of a step"
        yield f"{self.pace} sets the pace, with {share} of {format_seconds(step)}"
        if whole.coordinator:
            sent, received, memory, disk = map(format_bytes, whole.coordinator.values())
            yield f"the coordinator receives about {received}, and sends {sent}"
            copied, period = whole.copies
            if whole.has_late_copy:
                took = format_seconds(period)
                yield f"no copy of the stages arrives in time, since one takes {took}"
            elif copied:
                yield (
                    f"it receives {format_bytes(copied)} as copies, one every "
                    f"{format_seconds(period)} without `serve --copy-every`"
                )
            yield f"it needs about {memory} of memory, and {disk} of disk"
            room = format_bytes(max(whole.site_disk_bytes))
            yield f"a site needs up to {room} of disk"
        if seconds := whole.start_seconds:
            base = f"up to {format_bytes(whole.start_bytes)} of weights"
            yield f"beforehand, a site downloads {base}, in {format_seconds(seconds)}"
        yield from self.caveats
        yield "these are estimates, without loading and compiling"
