"""Reports which lines and branches of the source a process takes.

Coverage.py tells the tests of one process apart only with its slower tracer, which
would distort their times. As a program, this appends to the file that `VARIABLE` names,
line by line, so that a process which a test kills counts too.
"""

import contextlib
import inspect
import os
from collections.abc import Callable
from sys import monitoring
from types import CodeType

VARIABLE = "RECORDED_BRANCHES"
CHECKOUT = os.path.realpath(f"{__file__}/../../..") + os.sep
SOURCES = ("compiler", "diamond", "dsl", "grammar", "runtime")
TOOL = monitoring.PROFILER_ID + 1


def watch(report: Callable[[str], object]) -> None:
    """Reports each line and branch once, and again after `restart_events`."""
    events = monitoring.events
    files: dict[str, str | None] = {}

    def on_start(code: CodeType, _: int) -> object:
        if (name := code.co_filename) not in files:
            path = os.path.realpath(name).removeprefix(CHECKOUT)
            files[name] = path if path.startswith(SOURCES) else None
        # Any import runs the bodies of modules and classes, so only functions count.
        if files[name] and code.co_flags & inspect.CO_OPTIMIZED:
            taken = events.LINE | events.BRANCH_LEFT | events.BRANCH_RIGHT
            monitoring.set_local_events(TOOL, code, taken)
        return monitoring.DISABLE

    def on_line(code: CodeType, line: int) -> object:
        report(f"{files.get(code.co_filename)}:{line}")
        return monitoring.DISABLE

    def on_branch(code: CodeType, start: int, end: int) -> object:
        report(f"{files.get(code.co_filename)}:{code.co_firstlineno}:{start}:{end}")
        return monitoring.DISABLE

    monitoring.use_tool_id(TOOL, "branches")
    monitoring.register_callback(TOOL, events.PY_START, on_start)
    monitoring.register_callback(TOOL, events.LINE, on_line)
    monitoring.register_callback(TOOL, events.BRANCH_LEFT, on_branch)
    monitoring.register_callback(TOOL, events.BRANCH_RIGHT, on_branch)
    monitoring.set_events(TOOL, events.PY_START)


def _append_to(path: str) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    write = os.write  # A test may replace it.

    def report(branch: str) -> None:
        # Tests also fill disks and close descriptors.
        with contextlib.suppress(OSError):
            write(descriptor, f"{branch}\n".encode())

    watch(report)


# Python reads a .pth file twice where `lib64` links to `lib`.
if __name__ == "__main__" and not monitoring.get_tool(TOOL):
    with contextlib.suppress(OSError):
        _append_to(os.environ[VARIABLE])
