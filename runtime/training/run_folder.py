"""The folder of a run, locked by one run at a time.

Of processes that train together the first one holds the lock, and all must see it.

run.json        marks the folder as one that Diamond made: the scheme's name, its steps
run.lock        which process is using it
restarts.lock   which supervisor starts its processes again
crash.json      why a supervisor last had to start processes again
events.jsonl    which hosts took part from when on, if the number of hosts may change
metrics.jsonl   losses and evaluations
sent.json       what was sent in 24 hours, if the scheme has a policy that limits it
inputs.json     how the inputs were made, for predictions and text; and what lay beside
                the weights that the run began from, for `export`
checkpoints/    the states to go on from
blocks/         checksums of the blocks that were read of large data files
student-*/      the run of a student, by the step of the ensemble that it learnt from
"""

import contextlib
import json
import os
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary.evaluation import Patience
from diamond.runtime import files, lock
from diamond.runtime.failures import SetupError, format_reason
from diamond.runtime.processes import ALONE, Peers
from diamond.runtime.supervisor.report import CRASH, EVENTS

MARK = "run.json"
METRICS = "metrics.jsonl"
SENT = "sent.json"
INPUTS = "inputs.json"
# A network file system may show late what another host has written: it is read again
# for 5 seconds.
NUM_TRIES, SECONDS_BETWEEN = 20, 0.25


@dataclass(frozen=True, slots=True)
class RunFolder:
    """The paths in the folder of a run."""

    path: Path

    @property
    def metrics(self) -> Path:
        """The log of metrics."""
        return self.path / METRICS

    @property
    def checkpoints(self) -> Path:
        """The folder of checkpoints."""
        return self.path / "checkpoints"

    @property
    def blocks(self) -> Path:
        """The folder of the checksums of large data files."""
        return self.path / "blocks"

    def saved_steps(self) -> tuple[int, ...]:
        """The complete steps, oldest first, without reading them."""
        manifests = self.checkpoints.glob("step-*/MANIFEST.json")
        names = (path.parent.name.removeprefix("step-") for path in manifests)
        return tuple(sorted(int(name) for name in names if name.isdecimal()))

    def write_inputs(self, inputs: Mapping[str, Any]) -> None:
        """Writes how the inputs are made, for predictions; see `Session.inputs`.

        Raises:
            SetupError: If it cannot be written.
        """
        if not inputs:
            return
        text = json.dumps(inputs) + "\n"
        try:
            files.write_atomic(self.path, INPUTS, text.encode())
        except OSError as error:
            raise SetupError(
                f"{self.path / INPUTS} cannot be written: {format_reason(error)}"
            ) from error

    def student(self, step: int) -> Path:
        """The folder of a student's run, by the last step of its ensemble."""
        return self.path / f"student-{step:08}"


@contextlib.contextmanager
def open_run(
    path: Path,
    name: str,
    peers: Peers = ALONE,
    steps: int | None = None,
    stop: Patience | None = None,
) -> Iterator[RunFolder]:
    """Creates or reopens the folder of a run, and holds its lock in the `with` block.

    Args:
        path: The folder of an earlier start, an empty one, or one to create.
        name: The scheme's name, for people who look into `run.json`.
        peers: The processes that train together, the first of which holds the lock.
        steps: Steps to train, for `diamondc status`.
        stop: When the run ends before, likewise.

    Raises:
        SetupError: If the folder holds something else than a run, is in use, or
            is not the same for all processes.

    Example:
        >>> import tempfile
        >>> with open_run(Path(tempfile.mkdtemp()) / "a", "tiny") as run:
        ...     run.metrics.name
        'metrics.jsonl'
    """
    path = path.resolve()
    mark = {"scheme": name} | ({} if steps is None else {"steps": steps})
    mark |= {} if stop is None else {"stop": format_term(stop)}
    with contextlib.ExitStack() as stack:
        lock_text = peers.run_on_first(lambda: _lock_folder(path, mark, stack))
        if peers.num_processes > 1:
            _check_shared(path, lock_text, peers)
        yield RunFolder(path)


def list_runs(parent: Path) -> list[Path]:
    """Returns the run folders in a folder, by name.

    Raises:
        SetupError: If there are none.
    """
    folders = sorted(mark.parent for mark in parent.glob(f"*/{MARK}"))
    if not folders:
        raise SetupError(f"there are no runs in {parent}/: name their folders")
    return folders


def _lock_folder(path: Path, mark: dict[str, Any], stack: contextlib.ExitStack) -> str:
    """Creates and locks the folder, and returns the text of the lock's file."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        names = {entry.name.removesuffix(files.PARTIAL) for entry in path.iterdir()}
        # Without `run.json` there may only be what a supervisor or a start that was cut
        # short has left.
        if MARK not in names and names - {lock.RUN_LOCK, lock.RESTARTS, CRASH, EVENTS}:
            raise SetupError(
                f"{path} is not empty and holds no run; give another folder with --out"
            )
        stack.enter_context(lock.hold_lock(path))
        # Refuses links and the like now: at the first write, steps would be lost.
        for file_name in (METRICS, CRASH, EVENTS):
            with contextlib.suppress(FileNotFoundError):
                os.close(files.open_regular(path, file_name))
        for student in path.glob("student-*"):
            files.check_folder(student)
        files.write_atomic(path, MARK, (json.dumps(mark) + "\n").encode())
        return _read_lock(path)
    except OSError as error:
        file = f"`{Path(error.filename).name}`: " if error.filename else ""
        raise SetupError(
            f"{path} cannot be used: {file}{format_reason(error)}"
        ) from error


def _read_lock(path: Path) -> str:
    return files.read_regular(path, lock.RUN_LOCK, lock.MAX_BYTES).decode(
        errors="replace"
    )


def _check_shared(path: Path, lock_text: str, peers: Peers) -> None:
    """Checks that all processes see the lock of the first one, under one path.

    Orbax would only find at the first save that the paths differ.
    """
    is_shared = False
    for _ in range(NUM_TRIES):
        with contextlib.suppress(OSError):
            is_shared = _read_lock(path) == lock_text
        if is_shared:
            break
        time.sleep(SECONDS_BETWEEN)
    answers = peers.all_gather([is_shared, str(path)])
    if not all(is_shared for is_shared, _ in answers):
        ranks = ", ".join(str(i) for i, (shared, _) in enumerate(answers) if not shared)
        raise SetupError(
            f"{path} must be one folder that all processes share, and process {ranks} "
            "sees another one, or none: give a shared one with --out"
        )
    paths = sorted({path for _, path in answers})
    if len(paths) > 1:
        raise SetupError(
            f"the processes know this folder by several names, {' and '.join(paths)}:"
            " mount it at the same place on every host"
        )
