"""Runs the site of `diamondc serve --site`, as a `diamondc join` in a child process.

The site needs a process of its own, since a coordinator keeps JAX on virtual CPU
devices, and has to go on relaying while a device computes. It connects as any other
site does. Its notes appear among the coordinator's, and the two end together.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.failures import ChildExitError, RunInterruptedError
from diamond.runtime.gpus import PREALLOCATE_ENV

# `join` finds the process id of its `serve` in this variable.
PARENT_ENV = "DIAMOND_SERVE_PID"
# The site gets this long to exit by itself, and as long again after a signal.
EXIT_SECONDS = 4.0
# `-P` keeps a Python file in the user's folder from shadowing a library.
JOIN_COMMAND = (sys.executable, "-P", "-m", "diamond.runtime.cli", "join")
# The coordinator shows the steps and their metrics itself.
_NOT_SHOWN = re.compile(r"step \d|\s*$")


def name_site_directory(coordinator_dir: Path, site: int) -> Path:
    """Returns the run directory of a site that shares its coordinator's folder.

    Example:
        >>> str(name_site_directory(Path("runs/crew"), 0))
        'runs/crew-site0'
    """
    if coordinator_dir.name in ("", ".."):
        coordinator_dir = coordinator_dir.resolve()
    return coordinator_dir.with_name(f"{coordinator_dir.name}-site{site}")


class OwnSite:
    """The site that a coordinator runs on its own machine.

    Args:
        site: The site's index.
        arguments: The options of its `join`.
        note: Receives each line that it prints.
        may_share_gpu: Whether the other sites are on this machine too.
    """

    def __init__(
        self, site: int, arguments: Sequence[str], note: NoteFn, *, may_share_gpu: bool
    ) -> None:
        self.site = site
        self._arguments = arguments
        self._note = note
        # This copy precedes the variables that the coordinator sets for its own JAX.
        self._environment = {**os.environ, PARENT_ENV: str(os.getpid())}
        if not may_share_gpu:
            # From a loopback address, `join` would infer that it shares its GPU.
            self._environment.setdefault(PREALLOCATE_ENV, "true")
        self._process: subprocess.Popen[str] | None = None
        self._is_ending = False
        self._failure: ChildExitError | None = None

    def start(self, invitation: str) -> None:
        """Starts the site. Call this within `supervising`, on the main thread."""
        process = self._process = subprocess.Popen(
            # As an argument, the invitation would show in the list of processes.
            [*JOIN_COMMAND, "/dev/stdin", *self._arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,  # The coordinator prints the same result.
            stderr=subprocess.PIPE,
            env=self._environment,
            text=True,
            errors="replace",
            # Ctrl-C must reach only the coordinator, which has all sites save.
            start_new_session=True,
        )
        assert process.stdin is not None
        with contextlib.suppress(BrokenPipeError), process.stdin:
            process.stdin.write(invitation)
        threading.Thread(target=self._watch, args=[process], daemon=True).start()

    @contextlib.contextmanager
    def supervising(self) -> Iterator[None]:
        """Ends the site along with the block, and stops the block if the site fails.

        Raises:
            ChildExitError: If the site has failed. It has the site's exit code.
        """

        def stop(number: int, frame: object) -> None:
            raise RunInterruptedError("stopped; the same command resumes", number)

        # While its port is open, the coordinator has its own handler in place of this.
        former_handler = signal.signal(signal.SIGTERM, stop)
        has_finished = False
        try:
            yield
            has_finished = True
        except RunInterruptedError:
            if self._failure:
                raise self._failure from None
            raise
        finally:
            self._end(has_finished=has_finished)
            signal.signal(signal.SIGTERM, former_handler)

    def _watch(self, process: subprocess.Popen[str]) -> None:
        """Passes the site's lines on, and stops the coordinator if the site fails."""
        assert process.stderr is not None
        with process.stderr:
            for line in process.stderr:
                if not (self._is_ending or _NOT_SHOWN.match(line)):
                    self._note(f"site {self.site}: {line.rstrip()}")
        exit_code = process.wait()
        if exit_code and not self._is_ending:
            self._failure = self._explain_exit(exit_code)
            os.kill(os.getpid(), signal.SIGTERM)

    def _explain_exit(self, exit_code: int) -> ChildExitError:
        cause = "has exited for the reason above"
        if exit_code < 0:
            cause = f"was killed by signal {-exit_code}"
            if -exit_code == signal.SIGKILL:
                cause += ", perhaps for lack of memory"
            exit_code = 128 - exit_code
        return ChildExitError(
            f"this machine's site {self.site} {cause}, so the coordinator has stopped "
            "too; the other sites wait, and the same command resumes",
            exit_code,
        )

    def _end(self, *, has_finished: bool) -> None:
        """Returns once the site has exited. By now, it has saved all that it can."""
        self._is_ending = True
        if (process := self._process) is None:
            return
        if has_finished:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(EXIT_SECONDS)
        process.terminate()
        # A site that is compiling does not notice the signal.
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(EXIT_SECONDS)
        process.kill()
        process.wait()
