"""The layout of a run directory, for all who read or write one, with or without JAX.

run.json        marks the directory as a run: name, length and stopping rule
run.lock        held by rank 0 while it trains
restarts.lock   held by a supervisor that has restarted its workers
crash.json      cause of the last worker crash
events.jsonl    changes to the set of hosts, or all that a coordinator saw and decided
metrics.jsonl   training losses and evaluations
sent.json       bytes sent in the last 24 hours, if the run has a daily quota
privacy.json    the promise of a private run, and the steps that it has used
site.json       at a site of a served run, its scheme's digest and its count of bytes
audit.jsonl     there, who agreed to what, and all that has left
presence.json   while `serve` or `join` runs, who is connected or waits
masks.json      whether a served run is masked, and at a site the code of all sites
inputs.json     preprocessing and pretrained-model files, for inference and export
inputs-*.json   that file as it was before the data or the loss changed
imported/       the files of a model that is a graph, without its weights
checkpoints/    saved training states
blocks/         checksums of the blocks read from large data files
profile/        JAX's traces of a few steps, from `--profile`
sites/          keys: a coordinator's, with its list of sites, or a site's own
final-model/    at a stage of a served pipeline, a nested run with all stages' adapters
last-copy/      at its coordinator, a nested run with the copy of the last step
student-*/      nested runs that distill an ensemble
"""

import contextlib
import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.evaluation import Patience
from diamond.dsl.vocabulary.external_models.hugging_face import SINGLE_FILE
from diamond.dsl.vocabulary.external_models.imported import (
    GRAPH_FILE,
    KEPT_FOLDER,
    MAX_FILE_BYTES,
)
from diamond.runtime.base.storage import files, presence
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.failures import wrap_os_errors

CRASH_FILE = "crash.json"
EVENTS_FILE = "events.jsonl"
MANIFEST_FILE = "MANIFEST.json"
RUN_INFO_FILE = "run.json"
MAX_RUN_INFO_BYTES = 2**16
# In that file, on the actor engine: a digest of the data as the launcher sees it.
DATA_DIGEST = "data_digest"
METRICS_FILE = "metrics.jsonl"
LEDGER_FILE = "sent.json"
SENT_RECORD_FILE = ".sent"  # In the local copy of a bucket: what the bucket has.
PRIVACY_FILE = "privacy.json"
INPUTS_FILE = "inputs.json"
# A model that learns by sums has the names of its columns under this key, both in that
# file and in the summary of its data that a site sends to the coordinator.
COLUMNS = "columns"
# That file also says which checkpoints it belongs to, by their `make_inputs_id`.
INPUTS_ID = "inputs_id"
REPLACED_INPUTS = re.compile(r"inputs-[0-9a-f]{16}\.json")
# The settings that shape the preprocessing begin so, as do the digests of the data.
_PREPROCESSING_FIELDS = ("data", "model", "train.loss")
PIN_FILE = "pretrained.json"
# A sweep keeps its journal beside the run directories of its numbered trials.
JOURNAL_FILE, TRIAL_PREFIX = "journal.jsonl", "trial-"
# In a checkpoint's metadata: lines that say what leaves a site, for reports.
DISCLOSURES = "leaves_a_site"
# There too, on the mesh engine: the planned bytes of a device by part, for reports.
PLANNED_MEMORY = "planned_memory"
# And true if several of that engine's devices have shared the processors of a host.
VIRTUAL_DEVICES = "virtual_devices"
# There too: true if `train.archive` keeps it for good, and the run's first step if the
# run has branched from another one.
ARCHIVED, BRANCHED_AT = "archived", "branched_at"
# There too: the steps that were the best until the data or the loss changed. They are
# kept for good, since later evaluations measure something else.
FORMER_BEST = "former_best"
# And true if `zero` or `tensor` pad the parameters that their devices do not divide.
PADDED = "padded"
# And this has the roles that a trace or a group has found for the model's arrays.
ROLES = "roles"
# A branch also records a digest of the checkpoint that it has started from.
BRANCHED_FROM = "branched_from"
# A site that is one stage of a served pipeline records the index of that stage.
STAGE = "stage"
# Its coordinator's copy of all stages records the replica that has trained it.
COPIED_REPLICA = "copied_replica"
MAX_INPUTS_BYTES = 256 * 2**20
# A file takes about 200 bytes of a manifest, so this is enough for 40 TB in a bucket.
MAX_MANIFEST_BYTES = 2**30
# Recent checkpoints to retain. The older one is a fallback if the newest is corrupt.
MAX_TO_KEEP = 2


def locate_mark(checkpoint: Path) -> Path:
    """Returns the empty file that marks a checkpoint while it is written or deleted."""
    return checkpoint.with_name(f".{checkpoint.name}{files.PARTIAL_SUFFIX}")


def format_step_name(step: int) -> str:
    """Returns the name of a checkpoint's directory."""
    return f"step-{step:08}"


def parse_step_name(name: str) -> int | None:
    """Returns the step whose directory has exactly this name, or None.

    Example:
        >>> parse_step_name("step-00000100"), parse_step_name("step-100")
        (100, None)
    """
    digits = name.removeprefix("step-")
    if digits.isdecimal() and name == format_step_name(int(digits)):
        return int(digits)
    return None


def make_inputs_id(meta: Mapping[str, Any]) -> str:
    """Returns a digest of what decides a checkpoint's preprocessing.

    `meta` must be as it is stored, since a migration would change the digest.
    """
    fields = meta.get("fields", {})
    deciding = {k: x for k, x in fields.items() if k.startswith(_PREPROCESSING_FIELDS)}
    text = json.dumps(deciding, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def format_inputs_name(inputs_id: str) -> str:
    """Returns the name under which a replaced `inputs.json` is kept."""
    return f"inputs-{inputs_id}.json"


def split_checkpoint(path: Path) -> tuple[Path, int | None]:
    """Returns the run and the step of a checkpoint's path, or any other path and None.

    Example:
        >>> split_checkpoint(Path("runs/a/checkpoints/step-00000100"))
        (PosixPath('runs/a'), 100)
    """
    step = parse_step_name(path.name) if path.parent.name == "checkpoints" else None
    return (path, None) if step is None else (path.parent.parent, step)


@dataclass(frozen=True, slots=True)
class RunDirectory:
    """Paths within a run directory. Constructing one neither creates nor locks it."""

    path: Path

    @property
    def metrics(self) -> Path:
        """Path of the metrics log."""
        return self.path / METRICS_FILE

    @property
    def checkpoints(self) -> Path:
        """Directory with one subdirectory per saved step."""
        return self.path / "checkpoints"

    @property
    def blocks(self) -> Path:
        """Directory with the checksums of streamed data files."""
        return self.path / "blocks"

    @property
    def profile(self) -> Path:
        """Directory with the traces of `--profile`."""
        return self.path / "profile"

    @property
    def final_model(self) -> RunDirectory:
        """The nested run in which a stage keeps the adapters of the whole pipeline."""
        return RunDirectory(self.path / "final-model")

    @property
    def last_copy(self) -> RunDirectory:
        """The nested run in which a pipeline's coordinator keeps its last step.

        In `checkpoints`, that copy would replace or hide the final model.
        """
        return RunDirectory(self.path / "last-copy")

    def list_saved_steps(self) -> tuple[int, ...]:
        """Returns the complete checkpoint steps, oldest first, unverified."""
        manifests = presence.glob(self.checkpoints, f"step-*/{MANIFEST_FILE}")
        steps = (parse_step_name(path.parent.name) for path in manifests)
        return tuple(sorted(step for step in steps if step is not None))

    def peek_at_meta(self, step: int) -> Any:
        """Returns a checkpoint's metadata, unverified. `read_manifest` needs JAX.

        Raises:
            OSError: If the manifest cannot be read.
            ValueError: If it is no JSON. Other JSON gives `KeyError` or `TypeError`.
        """
        directory = self.checkpoints / format_step_name(step)
        data = files.read_regular(directory, MANIFEST_FILE, MAX_MANIFEST_BYTES)
        return parse_json(data)["meta"]

    def is_archived(self, step: int) -> bool:
        """Returns whether a checkpoint's manifest says that it is kept for good.

        Raises:
            OSError: If the manifest is there, but cannot be read.
        """
        try:
            return self.peek_at_meta(step)[ARCHIVED] is True
        except FileNotFoundError, ValueError, KeyError, TypeError:
            return False

    def write_info(
        self,
        name: str,
        steps: int | None = None,
        stop: Patience | None = None,
        num_members: int | None = None,
        data_digest: str | None = None,
    ) -> None:
        """Records the run's name, length and stopping rule for `diamondc status`.

        `num_members` is the number of ranks of a run with a coordinator. A launcher's
        members compare their data with `data_digest`.

        Raises:
            SetupError: If writing fails.
        """
        info: dict[str, Any] = {"scheme": name}
        if steps is not None:
            info["steps"] = steps
        if stop is not None:
            info["stop"] = format_term(stop)
        if num_members is not None:
            info["members"] = num_members
        if data_digest is not None:
            info[DATA_DIGEST] = data_digest
        text = json.dumps(info) + "\n"
        with wrap_os_errors(f"{self.path} cannot be used: `{RUN_INFO_FILE}`"):
            files.write_atomic(self.path, RUN_INFO_FILE, text.encode())

    def read_inputs(self) -> dict[str, Any]:
        """Returns `inputs.json`, or nothing if it is absent or damaged."""
        with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
            data = files.read_regular(self.path, INPUTS_FILE, MAX_INPUTS_BYTES)
            return check_type(dict, parse_json(data))
        return {}

    def write_inputs(
        self,
        inputs: Mapping[str, Any],
        model_files: Mapping[str, bytes] | None = None,
        *,
        meta: Mapping[str, Any] | None = None,
    ) -> None:
        """Saves `Session.inputs` and `Session.model_files`, unless they are empty.

        `meta` is the metadata of the checkpoints that go with them. If it is given, the
        inputs of other data are kept, since earlier checkpoints may still need them.

        Raises:
            SetupError: If writing fails.
        """
        folder = self.path / KEPT_FOLDER
        if model_files or (model_files is not None and (folder / GRAPH_FILE).exists()):
            with wrap_os_errors(f"{folder} cannot be written"):
                files.make_directory(folder)
                if (folder / SINGLE_FILE).exists():  # Diamond has not put it there.
                    raise OSError("it has a model's weights: move it out of the run")
                for name, data in model_files.items():
                    files.write_atomic(folder, name, data)
                # A start that saved no checkpoint may have had another model.
                for name in MAX_FILE_BYTES.keys() - model_files.keys():
                    (folder / name).unlink(missing_ok=True)
        if inputs:
            with wrap_os_errors(f"{self.path / INPUTS_FILE} cannot be written"):
                if meta is not None:
                    inputs = {**inputs, INPUTS_ID: make_inputs_id(meta)}
                    self._keep_replaced_inputs(inputs[INPUTS_ID])
                text = json.dumps(inputs) + "\n"
                files.write_atomic(self.path, INPUTS_FILE, text.encode())

    def _keep_replaced_inputs(self, new_id: str) -> None:
        """Copies `inputs.json` aside, if it says that it belongs to other data."""
        if not (self.path / INPUTS_FILE).is_file(follow_symlinks=False):
            return
        # A damaged file has nothing to keep, whereas an error of the disk may pass.
        with contextlib.suppress(ValueError, KeyError, TypeError):
            data = files.read_regular(self.path, INPUTS_FILE, MAX_INPUTS_BYTES)
            old_id = parse_json(data)[INPUTS_ID]
            name = format_inputs_name(old_id)
            if old_id != new_id and REPLACED_INPUTS.fullmatch(name):
                files.write_atomic(self.path, name, data)

    def student_dir(self, step: int) -> Path:
        """Returns the run directory for distilling the ensemble saved at `step`."""
        return self.path / f"student-{step:08}"


def has_table(run_dir: Path) -> bool:
    """Returns whether a run learned by sums, without reading a checkpoint."""
    try:
        data = files.read_regular(run_dir, INPUTS_FILE, MAX_INPUTS_BYTES)
        return COLUMNS in parse_json(data)
    except OSError, ValueError, TypeError:
        return False


def list_former_best(meta: Mapping[str, Any]) -> list[int]:
    """Returns the steps under `FORMER_BEST` in a checkpoint's untrusted metadata."""
    steps = meta.get(FORMER_BEST)
    return [x for x in steps if isinstance(x, int)] if isinstance(steps, list) else []
