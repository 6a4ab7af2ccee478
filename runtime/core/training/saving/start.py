"""Decides from which checkpoint a run starts, and what has changed since it was saved.

Whoever leads a run does this once, before any array is read: the loop of a mesh, a
launcher or a coordinator. Each host then reads its own state, as `restore.py` tells.

A change of settings can also affect the run's history. With another batch size, the
steps so far amount to another number of epochs, and with another loss, the earlier
evaluations cannot be compared with the later ones.

A *branch* is a new run that starts from a checkpoint of another run. It restores that
checkpoint as if it resumed, and only reads the other run's directory.
"""

import dataclasses
import hashlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import Any

from diamond.dsl.diagnostics.wording import format_count
from diamond.dsl.legality.timeline import iter_phases, iter_stretches
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import Call, Local, Scheme, Table
from diamond.dsl.vocabulary.losses import drop_z_loss
from diamond.dsl.vocabulary.plugins import PluginRule
from diamond.dsl.vocabulary.queries.regime import find_regime
from diamond.dsl.vocabulary.queries.roles import find_adaptive_period
from diamond.dsl.vocabulary.queries.traits import is_choco
from diamond.dsl.vocabulary.registry import term_name
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.base.storage import presence
from diamond.runtime.base.storage.bucket_paths import show_urls
from diamond.runtime.base.storage.run_layout import (
    BRANCHED_AT,
    BRANCHED_FROM,
    FORMER_BEST,
    RunDirectory,
    format_step_name,
    list_former_best,
    split_checkpoint,
)
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.core.checkpoints import compatibility, identity, manifest
from diamond.runtime.core.checkpoints.identity import Meta, read_saved_scheme
from diamond.runtime.core.data.dataset import CONTENTS_KEY, HELD_OUT_KEY, TextPlaces
from diamond.runtime.core.tasks.user_code.digests import Likeness, compare_code
from diamond.runtime.core.tasks.user_code.own_code import INITIALIZATION
from diamond.runtime.core.training.evaluation.evaluations import find_best_step
from diamond.runtime.core.training.metrics import (
    RESTARTS_COMPARISON,
    MetricsLog,
    NullMetricsLog,
    Record,
    read_evaluations,
)
from diamond.runtime.core.training.saving.lost_steps import (
    check_complete,
    report_lost_steps,
)
from diamond.runtime.core.training.saving.places import (
    PLACE,
    check_place,
    measure_batch,
    moves_split,
    refuse_new_inputs,
    refuse_new_split,
    resume_loader,
)
from diamond.runtime.core.training.saving.run_store import RunStore
from diamond.runtime.core.training.schedule import TrainingSchedule
from diamond.runtime.failures import SetupError
from diamond.runtime.upgrade.metadata import REREAD, REREAD_NOTES

# These settings of the scheme's `data` block affect only training. After a change of
# them, evaluations can still be compared with earlier ones.
_TRAINING_ARGUMENTS = ("batch", "augment")
FORMER_BEST_NOTE = (
    "evaluations now measure something else, so only later steps compete for `keep`; "
    "the checkpoint of step {step:,}, the best so far, stays"
)


@dataclass(frozen=True)
class Start:
    """The checkpoint from which a run goes on, compared with the run as it is now.

    Attributes:
        step: The checkpoint's step, or None if the run has no checkpoint.
        saved: The checkpoint's metadata.
        current: The run's present settings, and the digests of its data.
        changes: One line for each setting that needs `--change`.
        run_dir: The directory that has the checkpoint, which errors name.
    """

    step: int | None
    saved: Meta
    current: Meta
    changes: list[str]
    run_dir: Path

    @property
    def saved_scheme(self) -> Scheme:
        """The scheme with which the checkpoint was trained."""
        return _read_scheme(self.saved, self.run_dir)

    @property
    def current_scheme(self) -> Scheme:
        """The scheme with which the run goes on."""
        return _read_scheme(self.current, self.run_dir)

    @property
    def origin(self) -> Meta:
        """The metadata that says where a branch came from. Other runs have none."""
        return {
            k: x for k, x in self.saved.items() if k in (BRANCHED_AT, BRANCHED_FROM)
        }

    @property
    def has_other_tokens(self) -> bool:
        """Whether the same files may give other tokens than the checkpoint got."""
        return bool(self.saved.get(REREAD))

    @cached_property
    def restarts_comparison(self) -> bool:
        """Whether only later evaluations compete for the best checkpoint."""
        return self.has_other_tokens or (
            bool(self.changes)
            and measures_differently(self.saved, self.current, self.run_dir)
        )

    @property
    def _changed_names(self) -> list[str]:
        return [line.partition(": saved ")[0] for line in self.changes]

    @property
    def may_move_exchanges(self) -> bool:
        """Whether the changes may have replicas exchange at other steps than before."""
        names = self._changed_names
        if identity.OPTIMIZER_FIELD in names and find_adaptive_period(
            self.saved_scheme
        ):
            return True
        old, new = (meta.get("fields", {}) for meta in (self.saved, self.current))
        return any(old.get(x) != new.get(x) for x in names if x.endswith("consistency"))

    def count_examples(self, step: int, batch_size: int) -> int:
        """Returns how many examples the run has trained on once it reaches `step`."""
        if self.step is None:
            return step * batch_size
        so_far = count_examples(
            self.saved, self.current, self.run_dir, self.step, batch_size
        )
        return so_far + (step - self.step) * batch_size

    def make_meta(self, step: int, batch_size: int) -> Meta:
        """Returns what a later checkpoint must store of the run's history."""
        return {"examples": self.count_examples(step, batch_size)} | self.origin

    @cached_property
    def replaced_best(self) -> int | None:
        """The step that was the run's result until the changes, if `keep` chose one."""
        keep = self.saved_scheme.train.keep if self.restarts_comparison else None
        # The best step from before a branch stays with the run that it came from.
        if (
            keep is None
            or self.step is None
            or self.step == self.saved.get(BRANCHED_AT)
        ):
            return None
        run = RunDirectory(self.run_dir)
        steps = [*(x for x in run.list_saved_steps() if x < self.step), self.step]
        return find_best_step(read_evaluations(run.metrics, steps), keep)

    def describe_former_best(self) -> Meta:
        """Returns the metadata that keeps earlier results from being rotated out."""
        steps = list_former_best(self.saved)
        if self.replaced_best is not None:
            steps.append(self.replaced_best)
        return {FORMER_BEST: steps} if steps else {}

    @property
    def has_other_contents(self) -> bool:
        """Whether the contents of the data are among the changes."""
        return any(CONTENTS_KEY in name for name in self._changed_names)

    def check_split(self, places: TextPlaces | None = None) -> None:
        """Refuses changes after which examples that were trained on could be held out.

        `places` are those of a text that has gone on from the checkpoint's places. It
        has none in a served run, under `partition = files`, and if an earlier release
        has written it.
        """
        has_other_contents = self.has_other_contents
        was, now = (x.get("fields", {}) for x in (self.saved, self.current))
        if places:
            is_moved = places.has_new_split
        elif fraction := _read_held_out(now):
            is_moved = has_other_contents or fraction > _read_held_out(was)
        elif has_other_contents or any(
            was.get(x) != now.get(x) for x in ("data", "model")
        ):
            is_moved = moves_split(
                self.saved_scheme,
                self.current_scheme,
                has_other_contents=has_other_contents,
            )
        else:
            return
        if is_moved:
            refuse_new_split(self.current_scheme)

    def log_changes(self, log: MetricsLog | NullMetricsLog) -> None:
        """Records the changed settings, if there are any, in the run's metrics."""
        if changes := self.changes + ["the reading of text"] * self.has_other_tokens:
            record: Record = {"step": self.step, "changed": changes}
            if self.restarts_comparison:
                record[RESTARTS_COMPARISON] = True
            log.write(record)


def _read_held_out(fields: Mapping[str, str]) -> Fraction:
    """Returns the share that `diamond.dataset` held out, which may be any `Real`."""
    return Fraction(fields.get(HELD_OUT_KEY, "0").replace("False", "0"))


def find_length_problem(
    step: int, num_examples: int, batch_size: int, num_steps: int
) -> str:
    """Returns why a length in epochs or tokens no longer holds at `step`, or ""."""
    if not (extra := int((num_examples - step * batch_size) / batch_size)):
        return ""
    return (
        f"the size of a batch has changed, so the {step:,} steps so far had "
        f"{num_examples:,} examples, and epochs or tokens no longer give the length: "
        f"set train.steps={max(num_steps - extra, step)} for the same amount of data"
    )


def plan_start(
    step: int | None,
    saved: Meta,
    current: Meta,
    run_dir: Path,
    schedule: TrainingSchedule,
    note: NoteFn,
    length_problem: str,
) -> Start:
    """Checks that a run may go on from a checkpoint, and tells the user what differs.

    The first arguments are as in `Start`, and `schedule` says what the user accepts.
    Any `length_problem` is refused, together with a change that is not accepted.

    Raises:
        SetupError: If a setting has changed that may not, or not at this step.
    """
    if step is None:
        return Start(None, {}, current, [], run_dir)
    changes = compatibility.check_identity(
        saved,
        current,
        may_resize=schedule.may_resize,
        may_change=schedule.may_change,
        caveat=length_problem,
    )
    if length_problem:
        raise SetupError(length_problem)
    start = Start(step, saved, current, changes, run_dir)
    if REREAD in saved:
        note(REREAD_NOTES[start.has_other_tokens])
    if changes:
        _check_messages(step, start.saved_scheme, start.current_scheme)
        _check_outer_schedules(step, start.saved_scheme, start.current_scheme)
        _check_neighbours(step, start.saved_scheme, start.current_scheme)
        _check_scale(start.saved_scheme, start.current_scheme)
        note("\n  ".join(["the scheme has changed:", *changes]))
    if step <= schedule.total_steps:  # Otherwise no step would use the new length.
        compatibility.note_changes(saved, current, note)
    _report_edited_code(start, has_steps_left=step < schedule.total_steps, note=note)
    return start


def _report_edited_code(start: Start, *, has_steps_left: bool, note: NoteFn) -> None:
    """Warns if the user's code computes something else than it did for a checkpoint.

    The run is not refused, since an edit may be the very mend that lets it go on.
    """
    if identity.CODE not in start.saved:
        return
    code = dict(start.current.get(identity.CODE, {}))
    if has_steps_left:  # The checkpoint's weights replace the initial ones.
        code.pop(INITIALIZATION, None)
    likeness, parts = compare_code(code, start.saved[identity.CODE])
    if likeness == Likeness.DIFFERENT:
        outcome = "no step is left, so the result is that of the former code"
        if has_steps_left:
            outcome = "the run goes on from there with the new code"
        # Unlike a note, this reaches a Python program that shows no progress.
        warn_user(
            f"{parts} changed since step {start.step:,} was saved in "
            f"{show_urls(start.run_dir)}, and {outcome}: to train anew, choose another "
            "output directory"
        )
    elif likeness == Likeness.UNKNOWN and not start.changes:
        report: NoteFn = note if has_steps_left else warn_user
        report(f"{parts} could not be compared with the code that saved the checkpoint")


def find_start(
    store: RunStore,
    schedule: TrainingSchedule,
    batch_size: int,
    note: NoteFn,
    init: Callable[[], Any] | None = None,
) -> tuple[Start, RunStore]:
    """Cleans up after any crash, and plans the start from the newest checkpoint.

    `init` is as in `CheckpointStore.recover`.

    Returns:
        The start, and the store that has its checkpoint. That is `store`, except for a
        branch that has no checkpoint of its own yet.

    Raises:
        SetupError: If the run cannot go on from that checkpoint.
        RunError: If all checkpoints are corrupt.
    """
    store.peers.run_on_first(lambda: check_complete(store))
    source, step = store, store.recover(init)
    saved = store.read_meta(step)
    if (checkpoint := schedule.branch_from) and step is not None:
        _check_same_branch(store, saved, checkpoint)
    elif checkpoint:
        source, step = _open_origin(store, checkpoint)
        origin = {BRANCHED_AT: step, BRANCHED_FROM: _hash_origin(store, checkpoint)}
        saved = source.read_meta(step) | origin
        note(f"branching from {show_urls(checkpoint)}")
    run_dir, problem = source.run.path, ""
    if step and schedule.counts_epochs:
        so_far = count_examples(saved, store.meta, run_dir, step, batch_size)
        problem = find_length_problem(step, so_far, batch_size, schedule.total_steps)
    start = plan_start(step, saved, store.meta, run_dir, schedule, note, problem)
    if (best := start.replaced_best) is not None:
        note(FORMER_BEST_NOTE.format(step=best))
    if store.place and step is not None:
        check_place(store.place, store.fingerprint, step, saved)
    if start.changes:
        places = (
            store.fingerprint.places if saved.get(PLACE, {}).get("sources") else None
        )
        start.check_split(places)
        # After added files, the rest of an epoch is just the text that is new.
        if start.has_other_contents and (not places or places.has_lost_place):
            _check_second_round(start, schedule, batch_size)
    if start.has_other_contents and (step or 0) < schedule.total_steps:
        # The user has accepted that files were edited.
        store.peers.run_on_first(store.forget_checksums)
    store.load_checksums()
    if loader := store.fingerprint.loader:
        may_change = schedule.may_change
        resume_loader(loader, step or 0, saved, store.peers, may_change=may_change)
    store.peers.run_on_first(
        lambda: report_lost_steps(store, schedule.checkpoint_every)
    )
    return start, source


def _check_second_round(
    start: Start, schedule: TrainingSchedule, batch_size: int
) -> None:
    """Refuses other data for a finished run whose epochs are nearly used up."""
    step = start.step or 0
    if not schedule.epoch_examples or step < start.saved.get("steps", math.inf):
        return
    epoch_steps = schedule.epoch_examples / batch_size
    num_left = max(schedule.total_steps - step, 0)
    if num_left < min(epoch_steps, step) / 2:
        raise SetupError(
            f"epochs count from step 0, so the changed data would get only "
            f"{format_count(num_left, 'step')}, {num_left / epoch_steps:.0%} of an "
            f"epoch: set train.steps={step + schedule.total_steps} to train on it for "
            "the scheme's epochs"
        )


def recall_start(store: RunStore, step: int | None) -> Start:
    """Returns the start from a step, for a host whose leader has accepted any change.

    A host compares each checkpoint that it reads for itself, since a rollback may take
    it to one from before a change, or from after it.
    """
    saved, changes = store.read_meta(step), []
    if step is not None:
        changes = compatibility.check_identity(saved, store.meta, may_change=True)
    return Start(step, saved, store.meta, changes, store.run.path)


def check_steps_left(start: Start, num_steps: int) -> None:
    """Raises `SetupError` if settings have changed, and no step would use them."""
    if start.changes and (start.step or 0) >= num_steps:
        raise SetupError(
            f"{start.run_dir} is at step {start.step:,}, so no step is left for the "
            "new settings: raise `train.steps`, or resume with the original scheme"
        )


def _check_same_branch(store: RunStore, saved: Meta, checkpoint: Path) -> None:
    """Raises `SetupError` unless a run with checkpoints has begun at `checkpoint`."""
    _, step = split_checkpoint(checkpoint)
    # The first run may have been deleted, and then only the step is compared.
    is_same = _hash_origin(store, checkpoint) in (None, saved.get(BRANCHED_FROM))
    if step is None or saved.get(BRANCHED_AT) != step or not is_same:
        raise SetupError(
            f"{store.run.path} has a run that did not branch from "
            f"{checkpoint}: choose a new output directory, or omit "
            "--branch-from to resume that run"
        )


def _open_origin(store: RunStore, checkpoint: Path) -> tuple[RunStore, int]:
    """Returns the store and step of the checkpoint that a new branch starts from."""
    run_dir, step = split_checkpoint(checkpoint)
    run = RunDirectory(run_dir)
    steps, has_checksums = store.peers.run_on_first(
        lambda: (run.list_saved_steps(), presence.exists(run.blocks))
    )
    if step not in steps:
        paths = [str(run.checkpoints / format_step_name(x)) for x in steps[-10:]]
        advice = "name RUN/checkpoints/step-NNNNNNNN, which `diamondc status` lists"
        advice = "\n  ".join(["name one, such as", *paths]) if paths else advice
        raise SetupError(f"{checkpoint} is no checkpoint to branch from: {advice}")
    source = dataclasses.replace(store, run=run)
    if has_checksums:
        source.load_checksums()
    return source, step


def _hash_origin(store: RunStore, checkpoint: Path) -> str | None:
    """Returns a digest of the checkpoint to branch from, or None if it is gone."""

    def read() -> str | None:
        try:
            records = manifest.read_manifest(checkpoint).files
        except manifest.CorruptCheckpointError:
            return None
        digests = "".join(record.sha256 for record in records)
        return hashlib.sha256(digests.encode()).hexdigest()

    return store.peers.run_on_first(read)


def _check_outer_schedules(step: int, old: Scheme, new: Scheme) -> None:
    """Refuses a period under which the saved count of rounds means another step."""

    def list_periods(scheme: Scheme) -> dict[str, int]:
        return {
            phase.axis: local.every
            for phase, local in iter_phases(scheme, Local)
            if phase.start < step < (phase.stop or step + 1)
            and isinstance(local.outer, Call)
            and any(isinstance(value, Call) for _, value in local.outer.arguments)
        }

    old_periods = list_periods(old)
    for axis, every in list_periods(new).items():
        if every != old_periods.get(axis, every):
            raise SetupError(
                f"cannot change `every` over `{axis}`, because the schedule of `outer` "
                "counts rounds, and would jump: keep `every`, or give `outer` a "
                "constant rate"
            )


def _check_scale(old: Scheme, new: Scheme) -> None:
    """Refuses another `scale` of a table, which the trained weights would not fit."""
    if not (isinstance(old.data, Table) and isinstance(new.data, Table)):
        return
    if old.data.scale != new.data.scale and find_regime(new.model).has_gradients:
        refuse_new_inputs(new, "its numbers have another `scale`")


def _check_neighbours(step: int, old: Scheme, new: Scheme) -> None:
    """Refuses other neighbours than those whose estimates CHOCO-SGD has saved."""

    def list_topologies(scheme: Scheme) -> dict[str, str | None]:
        return {
            x.axis: getattr(x.centralization.term, "topology", None)
            for x in iter_stretches(scheme, "centralization", "compression")
            if x.start < step and is_choco(x.centralization.term, x.compression.term)
        }

    old_topologies = list_topologies(old)
    for axis, topology in list_topologies(new).items():
        if topology != old_topologies.get(axis, topology):
            raise SetupError(
                f"cannot change `topology` over `{axis}`, because each replica has "
                "estimates of only its present neighbours: keep it, or choose another "
                "output directory"
            )


def _check_messages(step: int, old: Scheme, new: Scheme) -> None:
    """Refuses a change of `local` that would apply a message twice, or not at all.

    Under the consistency rule `local`, replicas train by themselves between exchanges.
    With its argument `delay`, they apply an exchange's result that many steps after
    they have sent their messages. The checkpoint holds the messages that are still in
    flight, and the new settings must expect the same ones.
    """
    rules = {block.axis: block.consistency for block in old.replicas}
    for block in new.replicas:
        pair = rules.get(block.axis), block.consistency
        # If only one of the old and the new rule has a delay, the rule's saved state
        # has another structure and is reset. There is then nothing to compare.
        delayed = [
            rule for rule in pair if isinstance(rule, Local | PluginRule) and rule.delay
        ]
        if len({_list_in_flight(rule, step) for rule in delayed}) > 1:
            name = term_name(block.consistency)
            raise SetupError(
                f"cannot change the timing of `{name}` at step {step}, because other "
                f"messages in flight over `{block.axis}` would be expected: resume "
                "with the original setting up to a step at which both send, or choose "
                "another output directory"
            )


def _list_in_flight(rule: Local | PluginRule, step: int) -> tuple[tuple[int, int], ...]:
    """Lists the messages that are in flight after `step` steps.

    A rule may split the model into `fragments` parts, which are exchanged in turn. Each
    message is given by the step at which it was sent, and the index of the part that it
    carries.
    """
    fragments = rule.fragments if isinstance(rule, Local) else 1
    gap = rule.every // fragments
    recent = range(max(step - rule.delay, 0) + 1, step + 1)
    return tuple((n, n // gap % fragments) for n in recent if n % gap == 0)


def measures_differently(saved: Meta, current: Meta, run_dir: Path) -> bool:
    """Returns whether a run's loss or held-out data has changed since a checkpoint."""

    def describe(meta: Meta) -> tuple[object, ...]:
        fields = meta.get("fields", {})
        digests = {name: fields[name] for name in fields if CONTENTS_KEY in name}
        scheme = _read_scheme(meta, run_dir)
        data = {} if scheme.data is None else _read_arguments(scheme.data)
        # The held-out loss has no z-loss, so that term may change.
        loss = fields.get("train.loss")
        if loss == format_term(scheme.train.loss):
            loss = format_term(drop_z_loss(scheme.train.loss))
        return loss, digests, data, measure_batch(scheme).context

    return describe(saved) != describe(current)


def count_examples(
    saved: Meta, current: Meta, run_dir: Path, step: int, batch_size: int
) -> int:
    """Returns the number of examples that a run has trained on up to a checkpoint.

    If the length of a text example has changed, the tokens are converted to examples of
    the present length.

    Args:
        saved: The metadata of the checkpoint.
        current: The description of the run that resumes.
        run_dir: The run's directory, which errors name.
        step: The step of the checkpoint.
        batch_size: The present number of examples in a step.
    """
    num_examples = saved.get("examples")
    if saved.get("fields") == current.get("fields"):
        return num_examples if isinstance(num_examples, int) else step * batch_size
    old, new = _read_scheme(saved, run_dir), _read_scheme(current, run_dir)
    # Checkpoints of the first release store no count of examples, so it is computed
    # from the batch size.
    if not isinstance(num_examples, int):
        old_size = getattr(old.data, "batch", batch_size)
        num_examples = step * (batch_size if old.data == new.data else old_size)
    return num_examples * measure_batch(old).context // measure_batch(new).context


def _read_scheme(meta: Meta, run_dir: Path) -> Scheme:
    return read_saved_scheme(meta, run_dir) if "scheme" in meta else Scheme("unknown")


def _read_arguments(data: object) -> dict[str, object]:
    """Returns the arguments of a `data` block that affect the held-out examples."""
    assert dataclasses.is_dataclass(data)
    names = (field.name for field in dataclasses.fields(data))
    return {n: getattr(data, n) for n in names if n not in _TRAINING_ARGUMENTS}
