"""Repartitions a pipeline's blocks, or changes its number of sites, on a restart.

The sites' checkpoints do not fit their new stages, so all load the coordinator's copy.
"""

from diamond.dsl.diagnostics.wording import format_count
from diamond.runtime.base.storage.steps_at_risk import StepRange
from diamond.runtime.base.system.notes import NoteFn, as_warning
from diamond.runtime.core.data.dataset import no_log
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.copies.store import CopyStore
from diamond.runtime.federation.stages.spec import PipelineSpec
from diamond.runtime.federation.state.accepted_losses import AcceptedLosses
from diamond.runtime.federation.state.cuts import is_recut
from diamond.runtime.federation.state.growth import plan_served_start
from diamond.runtime.federation.state.record import Record

_WAY_OUT = (
    "serve with the former mesh and `blocks` and with steps left to train, and stop "
    "that with one Ctrl-C, which completes the copy"
)


def plan_recut(
    spec: PipelineSpec, record: Record, accepted: AcceptedLosses, note: NoteFn
) -> None:
    """Has the record start from the newest copy, if the spec has another cut.

    Raises:
        SetupError: If there is no copy, or steps would be lost that are not accepted.
    """
    if not (record.saved and is_recut(record.meta, spec.meta)):
        return
    copy_store = CopyStore(spec)
    last = max(record.saved_step, record.ordered_step)
    checkpoint = next(filter(copy_store.verify, reversed(copy_store.copies)), None)
    problem = "other stages or sites have to start from the coordinator's copy"
    if checkpoint is None:
        raise SetupError(f"{problem}, and it has none: {_WAY_OUT}")
    step = checkpoint.step
    copied = copy_store.checkpoints.all_steps()
    earlier = [x for x in record.saved if x.step < step]
    losses = []
    lost_steps = [x.step for x in record.archived]
    if step < last:
        count = format_count(last - step, "step")
        losses.append(f"the {count} after step {step:,} (up to step {last:,})")
        lost_steps += [step + 1, last]
    if spec.session.scheme.train.keep:
        lacking = [x.step for x in earlier if x.step not in copied]
        losses += [f"step {x:,} (which may be the best)" for x in lacking]
        lost_steps += lacking
    advice = f"{_WAY_OUT}; or" if losses else "branch from them first, and then"
    if record.archived:
        steps = ", ".join(str(x.step) for x in record.archived)
        losses.append(f"the steps that the sites have archived ({steps})")
    if lost := " and ".join(losses):
        span = StepRange(min(lost_steps), max(lost_steps))
        if not accepted.covers(span, counts_change=_changes_only_cut(spec, record)):
            raise SetupError(
                f"{problem}, which lacks {lost}: {advice} add `{accepted.ask(span)}` "
                "to do without"
            )
        note(as_warning(f"the copy lacks {lost}, so the run does without"))
    note(f"the model is cut anew, and all sites start from the copy of step {step:,}")
    record.saved = [*(x for x in earlier if x.step in copied), checkpoint]
    record.archived = []  # No branch could start from the former stages.
    record.ordered_step = 0


def _changes_only_cut(spec: PipelineSpec, record: Record) -> bool:
    """Returns whether the run could go on without `--change`, but for any loss."""
    run_dir = spec.job.store.run.path
    try:
        plan_served_start(spec, record, run_dir, may_change=False, note=no_log)
    except SetupError:
        return False
    return True
