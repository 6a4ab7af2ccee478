"""Runs the real commands as processes on simulated machines."""

import contextlib
import shutil
from functools import partial

from diamond.runtime.base.system.stop_signals import raise_on_stop_signals
from diamond.runtime.federation.network.peers import Port
from diamond.runtime.federation.site.join import join_run
from diamond.runtime.federation.site.state import JoinOptions
from tests.simulation.scheduler import COORDINATOR
from tests.simulation.terminals import Command, run_words
from tests.simulation.training import FILES, parse_scheme

MAX_COPY_EVERY = 10**6  # `--copy-every` takes no larger number.
MAX_BRIEF_READS = 12  # `invite`, `revoke` and `status` read about so many files.


class Machine:
    """A host with a disk.

    Attributes:
        commands: Each `serve` or `join` that was started here, oldest first.
        origin: The checkpoint that its command gets as --branch-from, if any.
        num_holds: While this is not 0, nobody starts the machine's command again.
        is_done: Whether its command has exited with 0, and is not needed again.
    """

    def __init__(self, world, host):
        self.world = world
        self.host = host
        self.run_dir = world.folder / host / "run"
        self.run_dir.parent.mkdir(exist_ok=True)
        self.commands = []
        self.origin = None
        self.num_holds = 0
        self.is_done = False

    def prepare_root(self):
        """Returns the folder of the data. Each machine needs its own for a base."""
        shared = self.world.training.root
        if not self.world.story.settings.is_adapted:
            return shared
        root = self.world.locate_project(self.host)
        if not root.exists():
            root.mkdir(parents=True)
            for file in FILES:
                shutil.copy(shared / file, root)
        return root

    def list_running(self):
        return [command for command in self.commands if command.is_running]

    def kill(self):
        self.world.kill(self.list_running())

    def stop(self):
        """Presses Ctrl-C, and again after each two minutes."""
        for _ in range(3):
            for command in self.list_running():
                self.world.scheduler.interrupt(command.process)
            if self.world.wait_until(lambda: not self.list_running(), seconds=120):
                return
        self.world.require(False, f"{self.host} ignores Ctrl-C")

    def wipe(self):
        self.kill()
        for directory in self.world.list_directories(self.host):
            shutil.rmtree(directory)

    def move(self, run_dir):
        """Moves the run directory, if there is one yet."""
        run_dir.parent.mkdir(exist_ok=True)
        with contextlib.suppress(FileNotFoundError):
            self.run_dir.rename(run_dir)
        self.run_dir = run_dir

    @contextlib.contextmanager
    def held(self):
        self.num_holds += 1
        yield
        self.num_holds -= 1
        self.world.notify()


class Coordinator(Machine):
    """The machine of `serve`, with the scheme and the flags of its next start.

    Attributes:
        given_up: The steps of each --give-up, as ranges.
        num_failing_commands: One read fails in each of so many next brief commands.
    """

    def __init__(self, world):
        super().__init__(world, COORDINATOR)
        self.settings = world.story.settings
        self.port = 7000
        self.may_change = False
        self.given_up = []
        self.num_rebuilds = 0
        self.num_failing_commands = 0
        self.serves_former_cut = False
        self._brief_commands = []

    @property
    def is_training(self):
        return any(command.is_training for command in self.list_running())

    @property
    def is_listening(self):
        return f"{self.host}:{self.port}" in self.world.network.servers

    def start(self):
        """Writes the scheme, and types `serve`."""
        story = self.world.story
        settings = self.settings.recut() if self.serves_former_cut else self.settings
        file = self.prepare_root() / "study.diamond"
        file.write_text(settings.format_scheme())
        is_copied = settings.num_stages > 1 and story.copy_every
        options = {
            "--listen": f"{self.host}:{self.port}",
            "--out": self.run_dir,
            "--hosts": settings.num_sites,
            "--format": "json",
            "--site": story.own_site,
            "--copy-every": min(story.copy_every, MAX_COPY_EVERY)
            if is_copied
            else None,
            "--branch-from": self.origin,
        }
        flags = {
            "--change": self.may_change,
            "--rebuild": self.num_rebuilds > 0,
            "--stay": story.stays,
        }
        words = [
            *("serve", file),
            *(f"{name}={x}" for name, x in options.items() if x is not None),
            *(f"--give-up={steps[0]}-{steps[-1]}" for steps in self.given_up),
            *(name for name, is_given in flags.items() if is_given),
        ]
        self._log_typed(words)
        self.commands.append(Command(self.world, self.host, partial(run_words, words)))
        return self.commands[-1]

    def type(self, *words, check=lambda command: None):
        """Runs a command beside any `serve`, and returns it once it has ended.

        `check` gets the command at the very moment at which that has succeeded.
        """

        def main(command):
            if self.num_failing_commands:
                self.num_failing_commands -= 1
                count = self.world.scheduler.random.randrange(MAX_BRIEF_READS)
                self.world.disks.reads_until_error[command.process] = count
            run_words(words, command)
            if command.is_running:
                check(command)

        self._log_typed(words)
        command = Command(self.world, self.host, main, is_brief=True)
        self._brief_commands.append(command)
        self.world.wait_until(lambda: not command.is_running)
        self._brief_commands.remove(command)
        return command

    def _log_typed(self, words):
        self.world.counts[f"typed: {words[0]}"] += 1
        self.world.log(f"$ diamondc {' '.join(map(str, words))}", is_detail=True)

    def kill(self):
        self.world.kill([x for x in self._brief_commands if x.is_running])
        super().kill()


class Site(Machine):
    """The machine of one `join`.

    The site of `serve --site` counts as one too. Its directory is on the coordinator's
    disk, but is lost or moved by itself, and only `serve` starts its command.

    Attributes:
        invitation: The one that its user would join with, if any.
        last_invitation: That or the one before, which is still in the mail.
        new_address: The value of --coordinator, if any.
    """

    def __init__(self, world, number):
        super().__init__(world, f"site{number}")
        self.number = number
        self.invitation = None
        self.last_invitation = None
        self.revoked_invitation = None
        self.former_run_dir = None  # `serve --site` has given the site another one.
        self.new_address = None
        self.is_own = number == world.story.own_site
        if self.is_own:
            self.run_dir = world.folder / COORDINATOR / f"run-{self.host}"

    def take_invitation(self, invitation):
        self.invitation = self.last_invitation = invitation
        self.new_address = None

    def start(self, run_dir=None):
        main = partial(self._join, self.invitation, run_dir or self.run_dir)
        self.commands.append(Command(self.world, self.host, main))
        return self.commands[-1]

    def _join(self, invitation, run_dir, progress):
        progress.run_dir = run_dir
        address = f"{self.host}:8444"
        listens = self.number in self.world.story.listeners and not self.is_own
        options = JoinOptions(
            root=self.prepare_root(),
            run_dir=run_dir,
            load=parse_scheme,
            ask_consent=lambda *_: "with --yes",
            port=Port(listen=address, address=address) if listens else None,
            answers=self.world.story.num_askers > 0,
            branch_from=self.origin,
            coordinator=self.new_address,
        )
        with raise_on_stop_signals("stopped; the same command joins again"):
            join_run(invitation, "study", options, progress)
