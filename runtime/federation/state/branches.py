"""Forks a multi-site run from another's checkpoint, as for a learning-rate decay.

The checkpoints of a served run are at its sites, and no state crosses a link for a
*branch*. The coordinator copies its record of the first run, the *origin*, and each
site its own checkpoint. The branch then goes on as a resumed run does. A site's user
has to name the checkpoint, so a coordinator cannot reach into a site's other runs.
"""

from copy import replace
from pathlib import Path

from diamond.runtime.base.storage.run_layout import (
    RunDirectory,
    format_step_name,
    split_checkpoint,
)
from diamond.runtime.base.storage.sites import FIRST_STEP
from diamond.runtime.core.checkpoints import manifest
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.messages.checkpoint_id import CheckpointId
from diamond.runtime.federation.messages.protocol import SUMMARY
from diamond.runtime.federation.state.record import Record, read_record
from diamond.runtime.federation.state.site_store import HISTORY

_WITHOUT_IT = (
    "A site that has a whole replica and was away at that step can omit --branch-from, "
    "and then gets the model from the others"
)


def branch_record(record: Record, checkpoint: Path, run_dir: Path) -> Record:
    """Returns the record of a branch, given the one that `run_dir` has so far.

    Raises:
        SetupError: If the sites keep no such checkpoint, or `run_dir` has another run.
    """
    origin_dir, step = split_checkpoint(checkpoint)
    origin = read_record(origin_dir)
    kept = dict([*origin.archived, *origin.saved])
    if record.scheme:
        # The origin may have been deleted since, and then only the step is compared.
        own_step, history = record.origin or (0, None)
        if step != own_step or kept.get(step, history) != history:
            raise SetupError(
                f"{run_dir} has a run that did not branch from {checkpoint}: choose a "
                "new directory with --out, or omit --branch-from to resume that run"
            )
        return record
    if step not in kept:
        folder = RunDirectory(origin_dir).checkpoints
        paths = [str(folder / format_step_name(x)) for x in sorted(kept)[-10:]]
        advice = "name RUN/checkpoints/step-NNNNNNNN of a run that was served here"
        advice = "\n  ".join(["name one, such as", *paths]) if paths else advice
        if not origin.scheme:
            advice += (
                "; to go on from a coordinator's copy, give it to --rebuild as --out"
            )
        raise SetupError(f"{checkpoint} is no checkpoint that the sites keep: {advice}")
    start = CheckpointId(step, kept[step])
    # A site whose data has changed since that step has the new data from the branch's
    # start on. Such a change gets its step once the site trains.
    changes = [
        x if x["step"] is not None and x["step"] < step else x | {"step": None}
        for x in origin.changes
    ]
    if origin.data_step > step:  # The same holds for the data of a pipeline.
        origin.gathered[SUMMARY][0][FIRST_STEP] = step
    return replace(
        origin,
        run=record.run,
        origin=start,
        saved=[start],
        archived=[x for x in origin.archived if x == start],
        result=None,
        has_model=False,
        served=[],
        changes=changes,
        num_restarts=0,
        history="",
    )


def find_resumed_run(
    record: Record, checkpoint: Path | None, run_dir: Path
) -> Path | None:
    """Returns the run from whose checkpoint training goes on, if there is one.

    For a new branch from `checkpoint`, that is the origin, and otherwise `run_dir`.
    """
    if checkpoint and record.is_new_branch:
        return split_checkpoint(checkpoint)[0]
    return run_dir if record.saved else None


def check_origin(checkpoint: Path, wanted: CheckpointId | None) -> None:
    """Raises `SetupError` unless a site and the coordinator start from one checkpoint.

    Args:
        checkpoint: The one that the site's user has named.
        wanted: The one that the coordinator starts from, if any.
    """
    if wanted is None:
        raise SetupError(
            "the coordinator's run is no branch: omit --branch-from, or have it served "
            "with that option in a new directory"
        )
    origin_dir, step = split_checkpoint(checkpoint)
    if step not in RunDirectory(origin_dir).list_saved_steps():
        raise SetupError(
            f"{checkpoint} is no checkpoint at this site: name "
            "RUN/checkpoints/step-NNNNNNNN, which `diamondc status` lists. "
            f"{_WITHOUT_IT}"
        )
    saved = manifest.read_manifest(checkpoint)
    if CheckpointId(saved.step, saved.meta.get(HISTORY)) != wanted:
        raise SetupError(
            f"the coordinator branches from another checkpoint than {checkpoint}: name "
            f"that of the same run and step. {_WITHOUT_IT}"
        )
