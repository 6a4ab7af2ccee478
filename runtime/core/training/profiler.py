"""Records JAX's trace of a few training steps, for `--profile`."""

import contextlib
import shlex
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import jax

from diamond.runtime.base.console.progress import Stopwatch
from diamond.runtime.base.storage import files
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.failures import format_reason

NUM_TRACED_STEPS = 5


@dataclass(slots=True)
class Profiler:
    """Traces the first few consecutive steps of which none has to be compiled.

    A trace that fails is only a warning, so that it never costs training steps.

    Attributes:
        directory: Receives the traces. None to trace nothing.
        total_steps: Length of the run.
        note: Is told where the trace is.
        subdirectory: Where in `directory` this process writes, if there are several.
            JAX names a trace after the host and the time, which processes may share.
        is_compiled: Tells whether the step that follows a state is compiled. By
            default, all steps are, but the first still has to warm up.
        stopwatch: Is paused while the trace starts and is written.
    """

    directory: Path | None = None
    total_steps: int = 0
    note: LogFn = no_log
    subdirectory: str | None = None
    is_compiled: Callable[[Any], bool] = lambda state: int(state.step) > 0
    stopwatch: Stopwatch = field(default_factory=Stopwatch)
    _is_tracing: bool = False
    # These are the first and the last step of the trace, counted from 1.
    _first_step: int = 0
    _last_step: int = 0

    def record_step(self, state: Any) -> contextlib.AbstractContextManager[Any]:
        """Wraps the dispatch of the step that follows `state`."""
        # This is no generator, which would keep `state` in memory during the step.
        if self.directory is None:
            return contextlib.nullcontext()
        if not self._is_tracing:
            self._start_if_compiled(self.directory, state)
        self._last_step = int(state.step) + 1
        return jax.profiler.StepTraceAnnotation("train", step_num=self._last_step)

    def finish_if_due(self, state: Any) -> None:
        """Writes the trace if `state` is the result of its last step."""
        last_step = min(self._first_step + NUM_TRACED_STEPS - 1, self.total_steps)
        if self._is_tracing and int(state.step) >= last_step:
            jax.block_until_ready(state)
            self.close()

    def close(self) -> None:
        """Writes a trace that is in progress, or says that none was begun."""
        directory, self.directory = self.directory, None
        if directory is None:
            return
        if not self._is_tracing:
            self._warn("the run ended before it had compiled steps to repeat")
            return
        self._is_tracing = False
        try:
            with self.stopwatch.paused():
                jax.profiler.stop_trace()
        except RuntimeError as error:
            self._warn(format_reason(error))
            return
        self.note(
            f"traced steps {self._first_step:,} to {self._last_step:,}: view them with "
            f"`pip install xprof` and `xprof --logdir {shlex.quote(str(directory))}`"
        )

    def _start_if_compiled(self, directory: Path, state: Any) -> None:
        step = int(state.step)
        steps = range(step, min(step + NUM_TRACED_STEPS, self.total_steps))
        if not all(self.is_compiled(state._replace(step=i)) for i in steps):
            return
        # Waiting keeps the end of the previous step out of the trace.
        jax.block_until_ready(state)
        own_dir = [self.subdirectory] if self.subdirectory else []
        options = jax.profiler.ProfileOptions()
        options.python_tracer_level = 0  # Tracing every call slows the host down.
        try:
            files.make_directory(directory)
            # JAX would follow a link in the place of any of these.
            path = directory
            for name in (*own_dir, "plugins", "profile"):
                files.make_directory(path := path / name)
            with self.stopwatch.paused():
                jax.profiler.start_trace(path.parent.parent, profiler_options=options)
        # The user may already have started a trace of their own.
        except (OSError, RuntimeError) as error:
            self.directory = None
            self._warn(f"{directory}: {format_reason(error)}")
            return
        self._is_tracing, self._first_step = True, step + 1

    def _warn(self, reason: str) -> None:
        self.note(as_warning(f"no profile was written: {reason}"))
