"""`diamondc compare --to`: trains several schemes to the same held-out quality.

A *scheme* is a training configuration. All of them are loaded and checked first, so
that a mistake in the last one shows before any is trained. `runtime/comparison/` then
trains and measures them.
"""

import functools
import itertools
import math
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, NamedTuple

from diamond.compiler.cost.machine import Engine, Machine
from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.wording import join_words
from diamond.dsl.support import check_support
from diamond.dsl.vocabulary import Link
from diamond.runtime.assembly.homes import open_root
from diamond.runtime.cli.compare_variants import (
    Variant,
    find_compared_axis,
    label_axis,
    label_variants,
    note_zero_latency,
)
from diamond.runtime.cli.output import print_diagnostics, print_error, print_note
from diamond.runtime.cli.process import join_hosts
from diamond.runtime.comparison.curves import Target
from diamond.runtime.comparison.identity import hash_plugins
from diamond.runtime.comparison.journal import Journal
from diamond.runtime.comparison.measures import (
    Entry,
    Measures,
    find_target,
    measure_entries,
)
from diamond.runtime.comparison.trials import Candidate, Trainer
from diamond.runtime.data.dataset import LogFn, no_log
from diamond.runtime.devices import keep_precision, set_precision
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.planning.calibration import find_machine
from diamond.runtime.policy.daily_limit import allows_extra_evaluations
from diamond.runtime.processes.layout import check_process_count
from diamond.runtime.storage.files import find_cache_directory
from diamond.runtime.system.notes import as_warning
from diamond.runtime.training.options import count_mesh_devices
from diamond.runtime.training.trial import prepare_trials

JOURNAL = Path("runs/compare.jsonl")


class Row(NamedTuple):
    """A scheme's result, with the candidate that tuning chose."""

    variant: Variant
    label: str
    candidate: Candidate
    measures: Measures


class Comparison(NamedTuple):
    """All that is reported.

    Attributes:
        target: The quality to which all were trained.
        settings: What tuning tried for each scheme. Without tuning, one empty setting.
        journal: The file that keeps the trials, or None if none could be written.
        rows: In the order of the command line.
        is_halfway: Whether the target is what the first scheme has halfway.
    """

    target: Target
    settings: list[tuple[str, ...]]
    journal: Path | None
    rows: list[Row]
    is_halfway: bool


def compare_training(
    variants: Sequence[Variant],
    overrides: tuple[str, ...],
    link: Link | None,
    *,
    data_root: str | None,
    engine: Engine | None,
    target: Target,
    num_seeds: int,
    grid: list[list[str]],
    journal_path: Path | None,
    plugin_files: Sequence[str],
    process: dict[str, Any],
) -> Comparison | int:
    """Returns the comparison, or the exit code if this process has none to print."""
    settings = list(dict.fromkeys(itertools.product(*grid)))
    # The second file serves if the working directory is read-only.
    default_paths = [JOURNAL, find_cache_directory() / JOURNAL.name]
    paths = [journal_path] if journal_path else default_paths
    labels = _number_repeats(label_variants(variants))
    loaded, entries = [], []
    try:
        for variant in variants:
            loaded.append({s: variant.load(overrides, link, s) for s in settings})
            for scheme, _ in loaded[-1].values():
                check_support(scheme, "compare_to", InvalidSchemeError)
                check_process_count(scheme.mesh, process["hosts"] or 1)
        sizes = [count_mesh_devices(s) for each in loaded for s, _ in each.values()]
        run_id = f"{len(sizes)} schemes, {num_seeds} seeds, {target}"
        peers = join_hosts(process, run_id, paths[0].parent, max(sizes))
        prepare_trials(max(sizes), peers)
        journal = Journal([] if peers.rank else paths, print_note)
        # Data is opened for every candidate.
        note = no_log if peers.rank else functools.cache(print_note)
        trainer = Trainer(target, journal, note, hash_plugins(plugin_files), peers)
        for variant, label, schemes in zip(variants, labels, loaded, strict=True):
            entry = Entry({}, {}, engine)
            for setting, (scheme, source_map) in schemes.items():
                if peers.num_processes > 1 and not allows_extra_evaluations(scheme):
                    raise InvalidSchemeError(
                        "a comparison evaluates and averages more often than a "
                        "`policy` allows: simulate the sites in one process"
                    )
                scheme = replace(scheme, device=scheme.device or "measured")
                name = " ".join((label, *setting))
                root = open_root(data_root or Path(variant.file).parent, scheme, note)
                with source_map.locate_errors():
                    entry.candidates[setting] = trainer.inspect(name, scheme, root)
            entries.append(entry)
    except SchemeError as error:
        print_diagnostics(error.diagnostics, error.source)
        return 1
    except InvalidSchemeError as error:
        print_error(f"{variant}: {error}")
        return 1

    if any(s.device is None for each in loaded for s, _ in each.values()):
        note("without a `device` in `hardware`, times are for `device = measured`")
    for entry in entries:
        for setting, candidate in entry.candidates.items():
            speeds = functools.partial(_find_speeds, candidate, note)
            entry.machines[setting] = Machine(**peers.run_on_first(speeds))
            try:
                entry.find_engine(setting)
            except InvalidSchemeError as error:
                raise InvalidSchemeError(f"{candidate.label}: {error}") from error
    if peers.rank == 0:
        _warn_of_doubts([c for entry in entries for c in entry.candidates.values()])
    if path := journal.prepare():
        print_note(f"finished trials are kept in {path}: repeat the command to go on")
    if is_halfway := math.isinf(target.value):
        trainer.target = target = find_target(entries[0], trainer, num_seeds)
    results = measure_entries(entries, trainer, num_seeds)
    rows = [
        Row(variant, label, entry.candidates[row.tuned], row)
        for variant, label, entry, row in zip(
            variants, labels, entries, results, strict=True
        )
    ]
    return 0 if peers.rank else Comparison(target, settings, path, rows, is_halfway)


def _find_speeds(candidate: Candidate, note: LogFn) -> dict[str, Any]:
    with keep_precision():
        set_precision(candidate.scheme.train.precision)
        machine = find_machine(candidate.scheme, note)
    assert machine is not None
    return asdict(machine)


def _number_repeats(labels: Sequence[str]) -> list[str]:
    """Tells apart the labels of a file that is given twice."""
    counts = [labels[: i + 1].count(label) for i, label in enumerate(labels)]
    return [x if n == 1 else f"{x} ({n})" for x, n in zip(labels, counts, strict=True)]


def _warn_of_doubts(candidates: Sequence[Candidate]) -> None:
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
            "the target may not be the same quality for both"
        )
        print_note(warning)
        break
    unlinked, instant = [], []
    for candidate in candidates:
        plan, compared = candidate.plan, find_compared_axis(candidate.scheme)
        for axis in plan.axes:
            if axis.size > 1 and not axis.bandwidth:
                unlinked.append(axis.name)
            elif axis.name == compared and axis.latency == 0:
                instant.append(axis.name)
    if unlinked:
        names = join_words(dict.fromkeys(unlinked), "and")
        warning = as_warning(
            f"messages over {names} take no time here: "
            "give a `link` in `hardware`, or --link for the outermost replicas"
        )
        print_note(warning)
    if instant:
        note_zero_latency(label_axis(instant))
