"""Runs the real `serve` and `join` as processes on simulated machines."""

import contextlib
import shutil
from functools import partial

from diamond.runtime.console.progress import Progress
from diamond.runtime.failures import Failure
from diamond.runtime.federation.coordinator.serve import ServeOptions, serve_sites
from diamond.runtime.federation.network.peers import Port
from diamond.runtime.federation.site.join import join_run
from diamond.runtime.federation.site.state import JoinOptions
from diamond.runtime.system.stop_signals import raise_on_stop_signals
from tests.simulation.disks import refusing_writes
from tests.simulation.reports import read_note
from tests.simulation.scheduler import COORDINATOR
from tests.simulation.training import parse_scheme


class Command(Progress):
    """One start of `serve` or `join`, with what it has told its user.

    Attributes:
        result: The run's result, if the command has exited with 0.
        error: The message with which it has exited otherwise, unless it was killed.
    """

    def __init__(self, world, host, main):
        self._world = world
        self.process = world.scheduler.add_process(host)
        self.notes = []
        self.has_trained = False
        self.is_training = False
        self.result = None
        self.error = None
        world.scheduler.spawn(partial(self._run, main), self.process)

    @property
    def is_running(self):
        return self.process.is_alive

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
            read_note(self._world, self.process.host, text)

    def _run(self, main):
        try:
            self.result = main(self)
        except (Failure, KeyboardInterrupt) as error:
            if not self.is_running:
                return
            self.error = str(error) or "stopped"
        self._world.log(f"{self.process.host} exits: {self.error or 'done'}")
        self.end()

    def end(self):
        self._world.network.close_sockets(self.process)
        self._world.scheduler.end_process(self.process)
        self._world.notify()


class Machine:
    """A host with a disk.

    Attributes:
        commands: All that were started here, oldest first.
        num_holds: While this is not 0, nobody starts the machine's command again.
        is_done: Whether its command has exited with 0, and is not needed again.
    """

    def __init__(self, world, host):
        self.world = world
        self.host = host
        self.run_dir = world.folder / host / "run"
        self.run_dir.parent.mkdir(exist_ok=True)
        self.commands = []
        self.num_holds = 0
        self.is_done = False

    def list_running(self):
        return [command for command in self.commands if command.is_running]

    def start(self, run_dir=None):
        main = partial(self._main, run_dir or self.run_dir)
        self.commands.append(Command(self.world, self.host, main))
        return self.commands[-1]

    def kill(self):
        """Ends all commands as SIGKILL does, so that none of them cleans up."""
        if running := self.list_running():
            with refusing_writes():
                for command in running:
                    command.end()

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
        shutil.rmtree(self.run_dir.parent)
        self.run_dir.parent.mkdir(exist_ok=True)

    @contextlib.contextmanager
    def held(self):
        self.num_holds += 1
        yield
        self.num_holds -= 1
        self.world.notify()


class Coordinator(Machine):
    """The machine of `serve`, with the scheme and the flags of its next start."""

    def __init__(self, world):
        super().__init__(world, COORDINATOR)
        self.settings = world.story.settings
        self.may_change = False
        self.num_rebuilds = 0
        self.serves_former_cut = False

    @property
    def is_training(self):
        return any(command.is_training for command in self.list_running())

    @property
    def is_listening(self):
        return f"{self.host}:7000" in self.world.network.servers

    def _main(self, run_dir, progress):
        settings = self.settings.recut() if self.serves_former_cut else self.settings
        options = ServeOptions(
            root=self.world.training.root,
            run_dir=run_dir,
            listen=f"{self.host}:7000",
            num_hosts=settings.num_sites,
            copy_every=self.world.story.copy_every,
            may_change=self.may_change,
            rebuilds=self.num_rebuilds > 0,
            stays=self.world.story.stays,
        )
        _, result = serve_sites(settings.load_scheme(), options, progress)
        return result


class Site(Machine):
    """The machine of one `join`."""

    def __init__(self, world, number):
        super().__init__(world, f"site{number}")
        self.number = number
        self.invitation = None

    def _main(self, run_dir, progress):
        address = f"{self.host}:8444"
        listens = self.number in self.world.story.listeners
        options = JoinOptions(
            root=self.world.training.root,
            run_dir=run_dir,
            load=parse_scheme,
            ask_consent=lambda *_: "with --yes",
            port=Port(listen=address, address=address) if listens else None,
            answers=self.world.story.num_askers > 0,
        )
        with raise_on_stop_signals("stopped; the same command joins again"):
            result, _ = join_run(self.invitation, "study", options, progress)
        return result
