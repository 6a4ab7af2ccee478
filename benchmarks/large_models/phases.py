"""Measures the time and the memory of some `diamondc` commands, phase by phase.

The figures are the kernel's, from Linux's `/proc`. Its peak of resident memory misses
no moment, and includes the pages of mapped files. The peak is reset for each phase.
"""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

DIAMONDC = (sys.executable, "-m", "diamond.runtime.cli")
POLL_SECONDS = 0.05


class Usage(NamedTuple):
    """What a process has taken in one phase.

    Attributes:
        processor_seconds: The time of all its threads, also in the kernel.
        peak_gib: Its largest resident memory.
        silent_seconds: The longest time for which it has printed nothing.
    """

    processor_seconds: float
    peak_gib: float
    silent_seconds: float


class Command:
    """Starts `diamondc` with `words` in `folder`, and appends its output to `log`."""

    def __init__(self, folder: Path, log: Path, *words: str) -> None:
        self.log = log
        with log.open("ab") as file:
            self._process = subprocess.Popen(
                [*DIAMONDC, *words], cwd=folder, stdout=file, stderr=file
            )
        self._started_at = time.time()
        self._counted_seconds = self._silent_seconds = 0.0

    def has_ended(self) -> bool:
        """Returns whether the command has succeeded, and exits if it has failed."""
        if self._process.returncode is None:
            printed_at = max(self.log.stat().st_mtime, self._started_at)
            self._silent_seconds = max(self._silent_seconds, time.time() - printed_at)
            pid, status, self._final = os.wait4(self._process.pid, os.WNOHANG)
            if pid:
                self._process.returncode = os.waitstatus_to_exitcode(status)
        if code := self._process.returncode:
            sys.exit(f"{self.log.read_text()}\n{self.log.stem} ended with {code}")
        return code == 0

    def take_usage(self) -> Usage:
        """Returns the usage since the previous call."""
        folder = Path(f"/proc/{self._process.pid}")
        while not self.has_ended():
            # A process that is exiting has no peak here, and soon has a final one.
            if peak := re.search(r"VmHWM:\s+(\d+)", (folder / "status").read_text()):
                (folder / "clear_refs").write_text("5")  # This resets the peak.
                ticks = (folder / "stat").read_text().rpartition(")")[2].split()[11:13]
                seconds = sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
                peak_kib = int(peak[1])
                break
        else:
            seconds = self._final.ru_utime + self._final.ru_stime
            peak_kib = self._final.ru_maxrss
        usage = seconds - self._counted_seconds, peak_kib / 2**20, self._silent_seconds
        self._counted_seconds = seconds
        self._silent_seconds = 0.0
        return Usage(*usage)

    def kill(self) -> None:
        """Ends the process at once, as a power cut would."""
        self._process.send_signal(signal.SIGKILL)
        self._process.wait()


class Phases:
    """Prints a row for each phase and each command that runs in it.

    Attributes:
        commands: The running commands by name, to which the caller adds.
        peaks: The highest peak so far under each name, in GiB.
    """

    def __init__(self) -> None:
        self.commands: dict[str, Command] = {}
        self.peaks: dict[str, float] = {}
        self._began_at = time.monotonic()
        print("| phase | wall, s | process | processor, s | peak, GiB | silent, s |")
        print("|---|---|---|---|---|---|", flush=True)

    def measure(self, phase: str, is_over: Callable[[], bool] = lambda: False) -> None:
        """Waits until a phase is over or all commands have ended, and prints it."""
        commands = self.commands.values()
        while sum(not x.has_ended() for x in commands) and not is_over():
            time.sleep(POLL_SECONDS)
        seconds = time.monotonic() - self._began_at
        self._began_at += seconds
        for name, command in sorted(self.commands.items()):
            if command.has_ended():
                del self.commands[name]
            usage = command.take_usage()
            self.peaks[name] = max(self.peaks.get(name, 0), usage.peak_gib)
            print(
                f"| {phase} | {seconds:.0f} | {name} | {usage.processor_seconds:.0f} | "
                f"{usage.peak_gib:.2f} | {usage.silent_seconds:.0f} |",
                flush=True,
            )

    def close(self) -> None:
        """Kills the commands that still run."""
        for command in self.commands.values():
            command.kill()
