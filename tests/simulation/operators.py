"""Plays the people who start the commands, and do what the error messages advise."""

import dataclasses
import re
import threading
from functools import partial

from diamond.runtime.failures import SetupError
from diamond.runtime.federation.network.authority import Authority
from tests.simulation.invariants import Invariants
from tests.simulation.machines import Coordinator, Site
from tests.simulation.reports import LOSSES

# This is longer than any fault, and than the ten minutes for which a handover waits.
MAX_IDLE_SECONDS = 1200.0
MAX_SECONDS = 10 * MAX_IDLE_SECONDS


class Operator:
    """Keeps a command running on each machine, until the coordinator has the model.

    Attributes:
        repairing: Is held while disks or settings are changed. People do one such thing
            at a time, whereas crashes and outages come whenever they like.
    """

    def __init__(self, world):
        self.world = world
        self.coordinator = Coordinator(world)
        self.invariants = Invariants(world, self.coordinator)
        self.sites = []
        self.repairing = threading.Lock()

    @property
    def machines(self):
        return [self.coordinator, *self.sites]

    def run(self):
        """Returns once the run has ended well."""
        world = self.world
        world.scheduler.spawn(partial(self._supervise, self.coordinator))
        self.fit_sites()
        while not self.coordinator.is_done:
            world.require(
                self.wait_for("ends a step", MAX_IDLE_SECONDS),
                f"the run hangs after step {self.invariants.step}",
            )
            world.require(world.scheduler.now < MAX_SECONDS, "the run never ends")
        self.invariants.check_result(self.coordinator.commands[-1].result, self.sites)

    def wait_for(self, moment, seconds):
        """Returns whether a moment, or the end of the run, has come in time."""
        moments = self.world.moments
        count = moments[moment]
        return self.world.wait_until(
            lambda: moments[moment] > count or self.coordinator.is_done, seconds
        )

    def fit_sites(self):
        """Sets up or retires machines, so that each site of the scheme has one."""
        num_sites = self.coordinator.settings.num_sites
        while len(self.sites) > num_sites:
            site = self.sites.pop()
            site.wipe()
            site.is_done = True
        while len(self.sites) < num_sites:
            self.sites.append(Site(self.world, number=len(self.sites)))
            self.world.scheduler.spawn(partial(self._supervise, self.sites[-1]))

    def _supervise(self, machine):
        """Starts a machine's command again whenever it has failed."""
        world = self.world
        while True:
            world.wait_until(lambda: not (machine.num_holds or machine.is_done))
            if machine is not self.coordinator and not machine.invitation:
                self._invite(machine)
                continue
            command = machine.start()
            self._watch(command)
            if command.result:
                machine.is_done = True
                world.notify()
            elif command.error:
                self._follow_advice(machine, command.error)
            world.scheduler.sleep(
                world.scheduler.random.uniform(1, world.story.restart_seconds)
            )

    def _watch(self, command):
        """Waits for a command's end, and ends one that waits for a person's consent."""
        self.world.wait_until(lambda: not command.is_running or _needs_change(command))
        if command.is_running:
            self.world.log(f"{command.process.host} says: {command.notes[-1]}")
            self.coordinator.stop()
            self._pass_change(self.coordinator)

    def _invite(self, site):
        self.world.wait_until(lambda: self.coordinator.is_listening)
        try:
            authority = Authority.open(self.coordinator.run_dir)
            site.invitation = authority.invite(site.number)
        except SetupError:  # The coordinator's disk or scheme has just been replaced.
            self.world.scheduler.sleep(5)

    def _follow_advice(self, machine, error):
        for pattern, remedy in ADVICE.items():
            if re.search(pattern, error, re.DOTALL):
                remedy(self, machine)
                return
        self.world.require(False, f"{machine.host} has no reason to fail: {error}")

    def _repeat(self, machine):
        """Leaves the command as it is."""

    def _invite_again(self, site):
        self.world.note_recovery("a refused site is invited again")
        site.invitation = None

    def _accept_lost_steps(self, site):
        is_explained = self.world.has_struck(
            "restore_site", "restore_backup", "damage_copy"
        )
        self.world.require(is_explained, f"{site.host} is refused without cause")
        self._invite_again(site)

    def _rebuild(self, coordinator):
        self.world.require(
            self.world.has_struck("damage_record"), "the record is sound"
        )
        coordinator.num_rebuilds += 1

    def _serve_former_cut(self, coordinator):
        """Lets a backup from before a new cut catch up, and then serves the new cut."""
        self.world.require(self.world.has_struck("restore_backup"), "a copy is missing")
        self.world.note_recovery("the former cut is served as advised")
        coordinator.serves_former_cut = not coordinator.serves_former_cut

    def _pass_change(self, machine):
        is_explained = self.world.has_struck("change_rate", "change_data", *LOSSES)
        self.world.require(is_explained, "--change is asked for without cause")
        self.world.note_recovery("--change is passed as advised")
        self.coordinator.may_change = True
        self.world.scheduler.spawn(self._omit_change_later)

    def _omit_change_later(self):
        self.wait_for("records a checkpoint", MAX_SECONDS)
        self.coordinator.may_change = False

    def _give_up_best(self, site):
        if self.invariants.find_best():
            # Its holder is in the wrong folder, and comes back with the right one.
            is_mislaid = self.world.has_struck("forget_checkpoints")
            self.world.require(is_mislaid, "the best step is not lost")
            return
        self.world.note_recovery("`keep` is dropped as advised")
        coordinator = self.coordinator
        settings = coordinator.settings
        coordinator.settings = dataclasses.replace(settings, keeps_best=False)
        coordinator.stop()


def _needs_change(command):
    return bool(command.notes) and "add --change" in command.notes[-1]


# These are the errors that a fault may cause, each with what its text asks for. Any
# other error ends the story, such as a guard's refusal of an honest message.
ADVICE = {
    "^stopped": Operator._repeat,
    "no space left": Operator._repeat,
    "cannot reach the coordinator": Operator._repeat,
    "join again to see it|serve again, and": Operator._repeat,
    "ask for a new (invitation|one)": Operator._invite_again,
    "a new invitation for the site": Operator._accept_lost_steps,
    "record.json cannot be read.*--rebuild": Operator._rebuild,
    "and it has none: serve with the former mesh": Operator._serve_former_cut,
    "serve without `keep`": Operator._give_up_best,
    "accept the change with --change": Operator._pass_change,
    "pass --change to do without": Operator._pass_change,
}
