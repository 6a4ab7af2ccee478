"""Trains a *grid*: the variants that one command, or one call from Python, compares.

All of them are loaded and checked first, so that a mistake in the last one shows before
any is trained. Not all algorithms can be combined, so a variant that is refused is only
listed, as long as its file has another one to train.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, NamedTuple

from diamond.compiler.cost.machine import Engine, Machine
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.load import LoadResult
from diamond.dsl.support import check_support
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.phases import Rounds
from diamond.runtime.assembly.run_storage import open_root
from diamond.runtime.base.processes.layout import check_process_count
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import LogFn
from diamond.runtime.core.training.options import count_mesh_devices
from diamond.runtime.devices import keep_precision, set_precision
from diamond.runtime.extensions.policy.daily_limit import allows_extra_evaluations
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.tools.comparison.curves import Target
from diamond.runtime.tools.comparison.equal_steps import FinalMeasures, measure_final
from diamond.runtime.tools.comparison.measures import (
    TUNING_SEED,
    Entry,
    Measures,
    find_target,
    measure_entries,
)
from diamond.runtime.tools.comparison.trials import Candidate, Trainer, Trial
from diamond.runtime.tools.comparison.tuning import Setting, Tuning
from diamond.runtime.tools.comparison.variants import (
    Variant,
    VariantLoader,
    describe_zero_latency,
    find_compared_axis,
    label_axis,
    label_variants,
    never_exchanges,
)

FindMachine = Callable[[Scheme, LogFn], Machine]


class Cell(NamedTuple):
    """A variant that is known to be trainable."""

    variant: Variant
    label: str
    entry: Entry


class Refusal(NamedTuple):
    """A variant that cannot be trained."""

    variant: Variant
    label: str
    reason: str


class Row[MeasuresT: (Measures, FinalMeasures)](NamedTuple):
    """A variant's result. If it had several settings, `search` has their trials."""

    variant: Variant
    label: str
    entry: Entry
    measures: MeasuresT
    search: dict[Setting, Trial]

    @property
    def candidate(self) -> Candidate:
        """The candidate that tuning chose."""
        return self.entry.candidates[self.measures.tuned]


class Results(NamedTuple):
    """All that is reported.

    Attributes:
        target: The quality to which all were trained. After equal steps, it is
            infinite, and only names the metric.
        steps: The steps or `Rounds` that all took, or None if they had a target.
        rows: In the order of the variants. They have `FinalMeasures` after equal steps.
        refusals: The variants that have no row.
        is_halfway: Whether the target is what the first scheme has halfway.
    """

    target: Target
    steps: int | None
    rows: list[Row[Any]]
    refusals: list[Refusal]
    is_halfway: bool = False

    def list_distinct_rows(self) -> list[Row[Any]]:
        """Returns the rows without a variant that equals its file as written."""
        by_label: dict[str, Row[Any]] = {}
        for row in self.rows:
            by_label.setdefault(row.label, row)
        return list(by_label.values())


class Grid:
    """Loaded variants. Start JAX with `count_devices`, then `inspect` and train them.

    Args:
        variants: What to compare. The first is the baseline of speed-ups.
        loader: Loads them, and reports the errors of those that are refused.
        tuning: For each setting that is tuned, an override for each of its values.
        num_hosts: The processes that will share each mesh.
        are_paths: As for `label_variants`.

    Raises:
        SchemeError: If a file has no valid variant.
        InvalidSchemeError: Likewise, for an error without a place in the file.
    """

    def __init__(
        self,
        variants: Sequence[Variant],
        loader: VariantLoader,
        tuning: Sequence[Sequence[str]],
        *,
        num_hosts: int = 1,
        are_paths: bool = True,
    ) -> None:
        self._variants = variants
        self._loader = loader
        tuner = Tuning(loader, tuning)
        self._loaded: dict[Variant, dict[Setting, LoadResult]] = {}
        self._errors: dict[Variant, SchemeError | InvalidSchemeError] = {}
        for variant in variants:
            try:
                loaded = tuner.load(variant)
                for each in loaded.values():
                    check_support(each.scheme, "compare_to", InvalidSchemeError)
                    check_process_count(each.scheme.mesh, num_hosts)
                self._loaded[variant] = loaded
            except (SchemeError, InvalidSchemeError) as error:
                self._refuse(variant, error)
        tuner.check_paths()
        self._schemes = {
            variant: [each.scheme for each in loaded.values()]
            for variant, loaded in self._loaded.items()
        }
        labels = label_variants(variants, self._schemes, are_paths=are_paths)
        self._labelled = list(zip(variants, labels, strict=True))

    def count_devices(self) -> int:
        """Returns the size of the largest mesh."""
        return max(map(count_mesh_devices, itertools.chain(*self._schemes.values())))

    def inspect(
        self,
        trainer: Trainer,
        find_machine: FindMachine,
        *,
        root: str | Path | None,
        engine: Engine = "mesh",
    ) -> list[Cell]:
        """Plans the variants, and says which are refused. Raises as the class does.

        Args:
            trainer: Opens their data and models.
            find_machine: Returns a scheme's speeds, even without a `device`.
            root: Where the schemes' paths begin, or None for each file's folder.
            engine: What the times of all variants are for.
        """
        cells = []
        for variant, label in self._labelled:
            if variant in self._errors:
                continue
            try:
                candidates = self._open_candidates(variant, label, trainer, root)
                machines = {
                    setting: _share_machine(loaded.scheme, trainer, find_machine)
                    for setting, loaded in self._loaded[variant].items()
                }
                entry = Entry(candidates, machines, engine)
                for setting in candidates:
                    entry.check_engine(setting)
                cells.append(Cell(variant, label, entry))
            except (SchemeError, InvalidSchemeError) as error:
                # Other processes may not have met this error, and would train alone.
                self._refuse(variant, error, is_fatal=trainer.peers.num_processes > 1)
        for variant, reason in self._errors.items():
            if isinstance(reason, SchemeError):
                self._loader.report_once(reason.diagnostics, reason.source)
            else:
                trainer.note(f"{variant} is refused: {reason}")
        trained = [each for cell in cells for each in cell.entry.candidates.values()]
        _warn_of_doubts(trained, trainer.note)
        return cells

    def train_to_target(
        self, cells: Sequence[Cell], trainer: Trainer, num_seeds: int
    ) -> Results:
        """Trains each cell to the trainer's target, which is chosen if infinite."""
        entries = [cell.entry for cell in cells]
        if is_halfway := math.isinf(trainer.target.value):
            trainer.target = find_target(entries[0], trainer, num_seeds)
        measures = measure_entries(entries, trainer, num_seeds)
        return Results(
            target=trainer.target,
            steps=None,
            rows=_make_rows(cells, measures, trainer),
            refusals=self._list_refusals(),
            is_halfway=is_halfway,
        )

    def train_equal_steps(
        self, cells: Sequence[Cell], trainer: Trainer, num_seeds: int
    ) -> Results:
        """Trains each cell to its last step. The trainer's target must be infinite."""
        plans = [each.plan for cell in cells for each in cell.entry.candidates.values()]
        lengths = {plan.steps for plan in plans}
        if isinstance(self._loader.steps, Rounds):
            lengths = {self._loader.steps}
        if len(lengths) > 1:
            raise InvalidSchemeError(
                f"the schemes have between {min(lengths):,} and {max(lengths):,} "
                "steps: pass `steps`, so that all train for equal steps or rounds"
            )
        if len({plan.batch for plan in plans}) > 1:
            trainer.note(as_warning("batches differ, so equal steps see unequal data"))
        measures = [measure_final(cell.entry, trainer, num_seeds) for cell in cells]
        return Results(
            target=trainer.target,
            steps=lengths.pop(),
            rows=_make_rows(cells, measures, trainer),
            refusals=self._list_refusals(),
        )

    def _open_candidates(
        self, variant: Variant, label: str, trainer: Trainer, root: str | Path | None
    ) -> dict[tuple[str, ...], Candidate]:
        candidates = {}
        for setting, loaded in self._loaded[variant].items():
            scheme = loaded.scheme
            if trainer.peers.num_processes > 1 and not allows_extra_evaluations(scheme):
                raise InvalidSchemeError(
                    "a comparison evaluates and averages more often than a "
                    "`policy` allows: simulate the sites in one process"
                )
            if scheme.device is None:
                trainer.note(
                    "without a `device` in `hardware`, times are for "
                    "`device = measured`"
                )
                scheme = replace(scheme, device="measured")
            name = " ".join((label, *setting))
            folder = open_root(root or Path(variant.file).parent, scheme, trainer.note)
            with loaded.source_map.locate_errors():
                candidates[setting] = trainer.inspect(name, scheme, folder)
        return candidates

    def _refuse(
        self,
        variant: Variant,
        error: SchemeError | InvalidSchemeError,
        *,
        is_fatal: bool = False,
    ) -> None:
        """Leaves a variant out, or raises if the comparison would lose its sense."""
        self._errors[variant] = error
        is_last_of_file = all(
            other in self._errors
            for other in self._variants
            if other.file == variant.file and not other.is_plain
        )
        if not (is_fatal or is_last_of_file or variant.is_plain):
            return
        if isinstance(error, SchemeError):
            raise error
        raise InvalidSchemeError(f"{variant}: {error}") from error

    def _list_refusals(self) -> list[Refusal]:
        return [
            Refusal(variant, label, _describe_error(self._errors[variant]))
            for variant, label in self._labelled
            if variant in self._errors
        ]


def _make_rows(
    cells: Sequence[Cell], measures: Sequence[Any], trainer: Trainer
) -> list[Row[Any]]:
    def recall_search(entry: Entry) -> dict[Setting, Trial]:
        return {  # The trainer has kept these trials.
            setting: trainer.run(each, each.scheme.train.seed + TUNING_SEED)
            for setting, each in entry.candidates.items()
            if len(entry.candidates) > 1
        }

    pairs = zip(cells, measures, strict=True)
    return [Row(*cell, own, recall_search(cell.entry)) for cell, own in pairs]


def _describe_error(error: SchemeError | InvalidSchemeError) -> str:
    if isinstance(error, InvalidSchemeError):
        return str(error)
    first = next(each for each in error.diagnostics if each.severity == "error")
    advice = f" ({first.help})" if first.help else ""
    return f"{first.code} {first.message}{advice}"


def _share_machine(
    scheme: Scheme, trainer: Trainer, find_machine: FindMachine
) -> Machine:
    """Returns the speeds that the first process finds, so that all tune alike."""

    def find_speeds() -> dict[str, Any]:
        with keep_precision():
            set_precision(scheme.train.precision)
            machine = find_machine(scheme, trainer.note)
        return asdict(machine)

    return Machine(**trainer.peers.run_on_first(find_speeds))


def _warn_of_doubts(candidates: Sequence[Candidate], note: LogFn) -> None:
    """Warns of what makes the figures of the schemes hard to compare."""
    first = candidates[0]
    for other in candidates:
        if other.held_out != first.held_out:
            subject = "held-out data"
        elif other.scheme.train.loss != first.scheme.train.loss:
            subject = "losses"
        else:
            continue
        warning = as_warning(
            f"{first.label} and {other.label} have different {subject}, so "
            "one value may not be the same quality for both"
        )
        note(warning)
        break
    unlinked, instant = [], []
    for candidate in candidates:
        plan, compared = candidate.plan, find_compared_axis(candidate.scheme)
        for axis in plan.axes:
            if axis.size > 1 and not axis.bandwidth:
                unlinked.append(axis.name)
            elif axis.name == compared and axis.latency == 0:
                instant.append(axis.name)
        if never_exchanges(plan, compared):
            warning = as_warning(
                f"the replicas of {candidate.label} never exchange within "
                f"{plan.steps:,} steps: train for longer, or lower `every`"
            )
            note(warning)
    if unlinked:
        names = join_words(dict.fromkeys(unlinked), "and")
        warning = as_warning(
            f"messages over {names} take no time here: "
            "give a `link` in `hardware`, or --link for the outermost replicas"
        )
        note(warning)
    if instant:
        note(describe_zero_latency(label_axis(instant)))
