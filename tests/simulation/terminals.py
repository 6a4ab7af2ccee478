"""Lets people type commands, which run through their click entry points.

All simulated processes live in one real one. So each gets its own standard streams and
its own click context here, and the child process of `serve --site` is simulated too.
"""

import dataclasses
import io
import subprocess
import sys
from collections import defaultdict
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import click.globals

from diamond.runtime.base.console.progress import Progress
from diamond.runtime.base.console.progress_bar import open_progress
from diamond.runtime.cli import guard, own_site
from diamond.runtime.cli.commands.invite import invite
from diamond.runtime.cli.commands.revoke import revoke
from diamond.runtime.cli.commands.serve import serve
from diamond.runtime.cli.commands.status import status
from diamond.runtime.failures import Failure
from diamond.runtime.federation.coordinator.serve import serve_sites
from tests.simulation.reports import read_note
from tests.simulation.scheduler import get_process

ENTRY_POINTS = {command.name: command for command in (serve, invite, revoke, status)}


class Command(Progress):
    """One start of a command, with what it has told its user.

    Attributes:
        notes: The messages that it has written to stderr.
        output: What it has written to stdout.
        has_succeeded: Whether it has exited with 0.
        error: The message with which it has exited otherwise, unless it was killed.
        run_dir: The value of --out, if this is a `join`.
        children: The commands that end with this one.
    """

    def __init__(self, world, host, main, *, is_brief=False):
        self._world = world
        self._is_brief = is_brief
        self.process = world.scheduler.add_process(host)
        self.process.command = self
        self.notes = []
        self.output = ""
        self.has_trained = False
        self.is_training = False
        self.has_succeeded = False
        self.error = None
        self.run_dir = None
        self.children = []
        world.scheduler.spawn(partial(self._run, main), self.process)

    @property
    def is_running(self):
        return self.process.is_alive

    @property
    def text(self):
        """All that the command has printed."""
        return "\n".join([self.output, *self.notes])

    def start(self, step, num_steps):
        self.is_training = True

    def stop(self):
        self.is_training = False

    def advance(self, step):
        self.has_trained = True

    def show_activity(self, activity):
        if activity == "compiling":
            scheduler = self._world.scheduler
            scheduler.sleep(scheduler.random.uniform(1, 4))
        return super().show_activity(activity)

    def note(self, text):
        if self.is_running:
            self.notes.append(text)
            self._world.log(f"{self.process.host}: {text}", is_detail=True)
            # An error is judged by the operator, who has to know a remedy for it.
            if not (self._is_brief or text.startswith("error: ")):
                read_note(self._world, self.process.host, text)

    def print_result(self, text):
        if self.is_running:
            self.output += f"{text}\n"
            self._world.log(f"{self.process.host}: {text}", is_detail=True)

    def _run(self, main):
        try:
            main(self)
            self.has_succeeded = self.is_running
        except (Failure, KeyboardInterrupt) as error:
            if not self.is_running:
                return
            self.error = str(error) or "stopped"
        if not self._is_brief:
            self._world.log(f"{self.process.host} exits: {self.error or 'done'}")
        self.end()

    def end(self):
        for child in self.children:
            if child.is_running:
                child.end()
        self._world.network.close_sockets(self.process)
        self._world.scheduler.end_process(self.process)
        self._world.notify()


def run_words(words, command):
    """Does what `diamondc` does with some words, and raises any error as printed."""
    name, *arguments = map(str, words)
    exit_code = guard.run_guarded(ENTRY_POINTS[name], arguments)
    if exit_code and command.is_running:
        message = command.notes[-1] if command.notes else ""
        # A Ctrl-C that comes before the command's own handler leaves an empty line.
        raise Failure(message.removeprefix("error: "))


class _Stream(io.TextIOBase):
    """Passes each write on to the command of the thread that is running."""

    encoding = "utf-8"
    errors = "strict"

    def __init__(self, receive, *, is_terminal):
        self._receive = receive
        self._is_terminal = is_terminal

    def isatty(self):
        return self._is_terminal

    def write(self, text):
        # Like a real stream, this raises `TypeError` for the bytes that click tries.
        if text := str.__str__(text):
            self._receive(get_process().command, text.removesuffix("\n"))
        return len(text)


class _ProcessLocal:
    """Takes the place of click's `threading.local`, which all greenlets would share."""

    def __init__(self):
        self._by_process = defaultdict(dict)

    @property
    def __dict__(self):
        return self._by_process[get_process()]

    @property
    def stack(self):
        return self.__dict__.get("stack", [])


class _ChildProcess:
    """Has the methods of the `subprocess.Popen` in which `serve --site` runs `join`."""

    def __init__(self, world, start_join, arguments, **options):
        self._world = world
        self._options = dict(x.split("=", 1) for x in arguments if "=" in x)
        self._start_join = start_join
        self._command = None
        self.stdin = self.stderr = self

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        pass

    def write(self, invitation):
        origin = self._options.get("--branch-from")
        self._command = self._start_join(
            invitation, Path(self._options["--out"]), origin and Path(origin)
        )
        get_process().command.children.append(self._command)

    def __iter__(self):
        """Yields only the error, since the log has the site's other notes already."""
        self.wait()
        if self._command.error:
            yield f"error: {self._command.error}"

    def wait(self, timeout=None):
        command = self._command
        if not self._world.wait_until(lambda: not command.is_running, timeout):
            raise subprocess.TimeoutExpired("join", timeout)
        if command.has_succeeded:
            return 0
        return 3 if command.error else -9

    def terminate(self):
        self._world.scheduler.interrupt(self._command.process)

    def kill(self):
        if self._command.is_running:
            self._world.kill([self._command])


def install(patches, world, start_join):
    """Connects the entry points to the simulation.

    `start_join` gets the invitation, the directory and the origin of an own site.
    """
    is_terminal = world.story.has_terminal
    patches.setattr(
        sys, "stdout", _Stream(Command.print_result, is_terminal=is_terminal)
    )
    patches.setattr(sys, "stderr", _Stream(Command.note, is_terminal=is_terminal))
    patches.setenv("COLUMNS", "100000")  # No message is wrapped.
    patches.setenv("NO_COLOR", "1")
    patches.setattr(click.globals, "_local", _ProcessLocal())
    patches.replace(open_progress, lambda stream: get_process().command)
    patches.setattr(guard, "_report_bug", _raise_bug)
    patches.replace(serve_sites, partial(_serve_in_seconds, serve_sites))
    replacements = {"Popen": partial(_ChildProcess, world, start_join)}
    patches.setattr(
        own_site, "subprocess", SimpleNamespace(**vars(subprocess) | replacements)
    )


def _raise_bug(error, tracebacks):
    raise error


def _serve_in_seconds(serve_sites, scheme, options, progress):
    """Takes the minutes of --copy-every for seconds, since a story is that short."""
    options = dataclasses.replace(options, copy_every=options.copy_every / 60)
    return serve_sites(scheme, options, progress)
