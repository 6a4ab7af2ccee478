"""Signals that reach a command at any moment: it ends at once, or saves and ends.

Moments are places in a start, not times: how many modules Python has imported.
"""

import contextlib
import os
import pty
import random
import signal
import subprocess
import sys
import time

import pytest

LONG = ("--set", "train.steps=1000000")
# Each import is a line on stderr, as soon as it is done.
TOLD = [sys.executable, "-X", "importtime", "-m", "diamond.runtime.cli"]
PLAIN = [sys.executable, "-m", "diamond.runtime.cli"]
MODULES = 1750  # that a run imports


def start(*arguments, command=TOLD):
    return subprocess.Popen(
        [*command, *map(str, arguments)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def interrupt_after(process, modules, number):
    """Sends a signal once so many modules are imported; returns the exit code.

    They are counted from the first that the command itself asks for: what comes before
    is Python's own start.
    """
    for line in process.stderr:
        if "click" in line:
            break
    for _ in zip(range(modules), process.stderr, strict=False):
        pass
    process.send_signal(number)
    _, errors = process.communicate(timeout=60)
    assert "Traceback" not in errors
    assert "Error" not in errors
    return process.returncode


@pytest.mark.fast_cases("300")
@pytest.mark.parametrize("modules", [0, 300, 1200])
def test_ctrl_c_while_modules_are_imported_ends_a_run_at_once(
    scheme, tmp_path, modules
):
    process = start("run", scheme, "--out", tmp_path / "run", *LONG)
    assert interrupt_after(process, modules, signal.SIGINT) == -signal.SIGINT
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
@pytest.mark.sweep(count=100)
def test_a_signal_at_any_moment_of_a_start(scheme, tmp_path, seed):
    draw = random.Random(seed)
    number = draw.choice([signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
    process = start("run", scheme, "--out", tmp_path / "run", *LONG)
    code = interrupt_after(process, draw.randrange(MODULES), number)
    assert code in (-number, 128 + number)


def last_saved(out):
    manifests = (out / "checkpoints").glob("step-*/MANIFEST.json")
    return max((int(path.parent.name[5:]) for path in manifests), default=0)


def wait_for(found, process):
    deadline = time.monotonic() + 120
    while not found():
        assert process.poll() is None
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.sweep(count=1)
def test_signals_at_moments_of_steps_evaluations_and_saves(scheme, tmp_path, seed):
    draw, out, saved = random.Random(seed), tmp_path / "run", 0
    often = ("--set", "train.evaluate=3", "--set", "train.checkpoint=2")
    for _ in range(20):
        number = draw.choice([signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
        process = start("run", scheme, "--out", out, *LONG, *often, command=PLAIN)
        wait_for(lambda before=saved: last_saved(out) > before, process)
        time.sleep(draw.uniform(0, 0.5))
        process.send_signal(number)
        _, errors = process.communicate(timeout=60)
        saved = last_saved(out)
        assert process.returncode == 128 + number
        # Right after a save, while it compiles, it has nothing to save and leaves.
        left = errors.endswith(": exiting\n")
        assert left or f"stopped after step {saved}; checkpoint saved" in errors


IN_TERMINAL = """
import fcntl, os, sys, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
os.execv(sys.argv[1], sys.argv[1:])
"""


@pytest.mark.slow
def test_a_run_saves_when_its_terminal_is_closed(scheme, tmp_path):
    ours, theirs = pty.openpty()
    run = [*PLAIN, "run", scheme, "--out", tmp_path / "run", *LONG]
    process = subprocess.Popen(
        [sys.executable, "-c", IN_TERMINAL, *run],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        start_new_session=True,
    )
    os.close(theirs)
    os.set_blocking(ours, False)
    metrics = tmp_path / "run" / "metrics.jsonl"

    def is_training():
        with contextlib.suppress(BlockingIOError):
            os.read(ours, 2**16)  # a run waits for a terminal that is full
        return metrics.exists() and metrics.read_text()

    try:
        wait_for(is_training, process)
        os.close(ours)
        assert process.wait(timeout=60) == 128 + signal.SIGHUP
    finally:
        process.kill()
    assert last_saved(tmp_path / "run") > 0
