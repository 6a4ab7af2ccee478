"""Plays the people who type the commands, and do what those print."""

import dataclasses
import json
import re
import shlex
import shutil
import threading
from functools import partial

from diamond.runtime.federation.network.invitation import read_invitation
from tests.simulation import terminals
from tests.simulation.consent import GIVE_UP, read_given_up
from tests.simulation.invariants import Invariants
from tests.simulation.machines import Coordinator, Site
from tests.simulation.reports import LOSSES

# This is longer than any fault, and than the ten minutes for which a handover waits.
MAX_IDLE_SECONDS = 1200.0
MAX_SECONDS = 10 * MAX_IDLE_SECONDS
# A person may take this long over a loss, and another may invite the site meanwhile.
MAX_THINKING_SECONDS = 20.0
CHANGES = "change_rate", "change_data", "describe_other_data", "cut_anew"
_INVITATION = re.compile(r"(diamond\d_\w+)(?:.* --coordinator (\S+))?")
_UNINVITED = re.compile(r"(?:unless|privately to) site (\d+)")
_MOVE = re.compile(r"site (\d+) knows this machine by .*`--coordinator (\S+)`")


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
        self._consent = self.invariants.consent
        self._used_offers = set()

    @property
    def machines(self):
        return [self.coordinator, *self.sites]

    @property
    def own_site(self):
        return self.sites[self.world.story.own_site]

    def install(self, patches):
        self.invariants.install(patches)
        terminals.install(patches, self.world, self._start_own_site)

    def start(self):
        self.fit_sites()
        self.world.scheduler.spawn(partial(self._supervise, self.coordinator))

    def await_end(self):
        """Returns once the run has ended well."""
        world = self.world
        while not self.coordinator.is_done:
            world.require(
                self.wait_for("ends a step", MAX_IDLE_SECONDS),
                f"the run hangs after step {self.invariants.step}",
            )
            world.require(world.scheduler.now < MAX_SECONDS, "the run never ends")
            if world.scheduler.random.random() < 0.15:
                world.scheduler.spawn(self.ask_for_status)
        result = json.loads(self.coordinator.commands[-1].output)
        self.invariants.check_result(result, self.sites)
        self.ask_for_status()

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
            self.sites.append(site := Site(self.world, number=len(self.sites)))
            if not site.is_own:
                self.world.scheduler.spawn(partial(self._supervise, site))

    def ask_for_status(self):
        def check(command):
            self._consent.read_status(command, self.invariants.survey())

        self._type("status", self.coordinator.run_dir, check=check)

    def revoke(self, site):
        site.revoked_invitation = site.invitation
        self._revoke("revoke", self.coordinator.run_dir, "--site", site.number)

    def _revoke(self, *words):
        def check(command):
            self._consent.read_revocation(command, self.invariants.survey())

        self._type(*words, check=check)

    def _type(self, *words, **options):
        """Runs a brief command, which only a fault at the coordinator may thwart."""
        command = self.coordinator.type(*words, **options)
        self.world.require(
            not command.error or re.search(BRIEF_ERRORS, command.error),
            f"`{words[0]}` has no reason to fail: {command.error}",
        )
        return command

    def _start_own_site(self, invitation, run_dir, origin):
        site = self.own_site
        site.invitation = invitation
        if run_dir != site.run_dir:
            site.former_run_dir = site.run_dir
        site.run_dir = run_dir
        site.origin = origin
        return site.start()

    def _supervise(self, machine):
        """Starts a machine's command again whenever it has failed."""
        world = self.world
        while True:
            world.wait_until(lambda: not (machine.num_holds or machine.is_done))
            if machine is self.coordinator:
                self._consent.note_options()
                if machine.num_rebuilds:  # Each site is to bring its old directory.
                    self._move_own_site()
            elif not machine.invitation:
                self._invite(machine)
                continue
            command = machine.start()
            if machine is self.coordinator:
                self._read_notes(command)
            world.wait_until(lambda command=command: not command.is_running)
            if command.has_succeeded and self._has_come_too_early(command):
                world.note_recovery("a site joins the second round later as advised")
                world.wait_until(lambda: self.coordinator.is_listening)
            elif command.has_succeeded:
                machine.is_done = True
                world.notify()
            elif command.error:
                self._follow_advice(machine, command.error)
            world.scheduler.sleep(
                world.scheduler.random.uniform(1, world.story.restart_seconds)
            )

    def _has_come_too_early(self, command):
        """Returns whether a `join` has given up before the second round was served."""
        is_second = self.world.counts["story: a second round"] > 0
        return is_second and "join once it serves again" in command.text

    def _read_notes(self, command):
        """Reads along with `serve`, and ends it if it waits for a person's consent."""
        num_read = 0

        def has_news():
            return len(command.notes) > num_read or not command.is_running

        while self.world.wait_until(has_news) and len(command.notes) > num_read:
            note = command.notes[num_read]
            num_read += 1
            self._consent.read_advice(note)
            if GIVE_UP.search(note) and not note.startswith("error: "):
                self.world.scheduler.spawn(partial(self._consider_loss, note))
            elif move := _MOVE.search(note):
                self.world.scheduler.spawn(partial(self._follow_move, *move.groups()))
            elif uninvited := _UNINVITED.search(note):
                self.world.scheduler.spawn(partial(self._recall, int(uninvited[1])))

    def _recall(self, number):
        """Invites a revoked site, which at an old address never hears of that."""
        address = f"{self.coordinator.host}:{self.coordinator.port}"
        for site in self.sites[number : number + 1]:
            is_revoked = site.invitation and site.invitation == site.revoked_invitation
            if site.is_own or not is_revoked:
                return
            if (
                site.new_address or read_invitation(site.invitation).address
            ) != address:
                site.invitation = None
                site.kill()

    def _follow_move(self, number, address):
        site = self.sites[int(number)]
        if site.invitation and site.new_address != address:
            self.world.note_recovery("--coordinator is passed as advised")
            site.new_address = address
            site.kill()

    def _consider_loss(self, note):
        """Serves with the `--give-up` of a note, once the steps are gone for good."""
        world = self.world
        steps = read_given_up(note)
        num_starts = len(self.invariants.starts)

        def has_started():
            return len(self.invariants.starts) > num_starts

        self.invariants.note_masked_saves(self.invariants.survey())
        # People know their own disks, and wait for a directory that is only mislaid.
        is_lost = self.invariants.is_lost
        world.wait_until(lambda: has_started() or all(map(is_lost, steps)))
        seconds = world.scheduler.random.uniform(0, MAX_THINKING_SECONDS)
        if world.wait_until(has_started, seconds) or steps in self.coordinator.given_up:
            return
        world.log(f"{self.coordinator.host} says: {note}")
        with self.coordinator.held():
            self._give_up(steps)
            self.coordinator.stop()

    def _give_up_as_advised(self, coordinator):
        self._give_up(read_given_up(coordinator.commands[-1].error))

    def _give_up(self, steps):
        world = self.world
        world.require(world.has_struck(*LOSSES), "a loss is offered without cause")
        # Some people try the option of earlier versions first.
        is_plain = not (world.has_struck(*CHANGES) or self.coordinator.may_change)
        if world.story.prefers_change and is_plain:
            world.note_recovery("--change is passed for a loss")
            self._consent.accept_offer(steps)
            self._add_change()
            return
        world.note_recovery("--give-up is passed as advised")
        self.coordinator.given_up.append(steps)

        def omit_later():
            # The option stays in the command for a while, as in a shell's history.
            self.wait_for("records a checkpoint", MAX_SECONDS)
            self.coordinator.given_up.remove(steps)

        world.scheduler.spawn(omit_later)

    def _invite(self, site):
        """Sends a site what `serve` has offered for it, or else types `invite`."""
        world = self.world
        coordinator = self.coordinator
        world.wait_until(lambda: coordinator.is_listening)
        world.scheduler.sleep(world.scheduler.random.uniform(0.1, 0.5))
        if not coordinator.is_listening or site not in self.sites:
            return
        serve = coordinator.commands[-1]
        for invitation, address in _INVITATION.findall(serve.text):
            is_new = invitation not in self._used_offers
            if is_new and read_invitation(invitation).site == site.number:
                self._used_offers.add(invitation)
                world.note_recovery("a site joins by the line of `serve`")
                site.take_invitation(invitation)
                site.new_address = address or None
                return
        words = ["invite", coordinator.run_dir, "--site", site.number]
        advised = re.search(
            rf"diamondc (invite \S+ --site {site.number}\b.*)", serve.text
        )
        if advised and (serve, site) not in self._used_offers:
            self._used_offers.add((serve, site))
            words = shlex.split(advised[1])

        def send(command):
            self._consent.read_invitation(command, self.invariants.survey())
            site.take_invitation(_INVITATION.search(command.output)[1])

        command = self._type(*words, check=send)
        if "have it repeat its `diamondc join`" in (command.error or ""):
            world.note_recovery("a masked site keeps its invitation as advised")
            site.invitation = site.last_invitation
            site.new_address = f"{coordinator.host}:{coordinator.port}"
        elif not command.has_succeeded:
            world.scheduler.sleep(5)

    def _follow_advice(self, machine, error):
        self._consent.read_advice(error)
        for pattern, remedy in ADVICE.items():
            if re.search(pattern, error, re.DOTALL):
                remedy(self, machine)
                return
        self.world.require(False, f"{machine.host} has no reason to fail: {error}")

    def _repeat(self, machine):
        """Leaves the command as it is."""

    def _repeat_after_nan(self, machine):
        """A private run stops at a NaN, since no step of it can be repeated exactly."""
        is_private = self.coordinator.settings.is_private
        is_explained = is_private and self.world.has_struck("compute_nan")
        self.world.require(is_explained, f"{machine.host} has diverged")

    def _end_with_last_checkpoint(self, site):
        coordinator = self.coordinator

        def find_last():
            return max(self.invariants.survey().find_recorded()).step

        if find_last() < coordinator.settings.num_steps:
            self.world.note_recovery("`steps` is lowered as advised")
            with coordinator.held():
                coordinator.stop()  # The other sites may still save a later step.
                settings = coordinator.settings
                coordinator.settings = dataclasses.replace(
                    settings, num_steps=find_last()
                )

    def _follow_own_site(self, coordinator):
        self._follow_advice(self.own_site, self.own_site.commands[-1].error)

    def _invite_again(self, site):
        self.world.note_recovery("a refused site is invited again")
        site.invitation = None
        if site.is_own:  # Only a revocation makes `serve` invite this one anew.
            self.revoke(site)

    def _replace_used_invitation(self, site):
        is_explained = self.world.has_struck(*LOSSES, "invite_to_another_address")
        self.world.require(is_explained, f"{site.host} has lost its key without cause")
        self._invite_again(site)

    def _undo_revocation(self, site):
        is_explained = self.world.has_struck("revoke_site")
        self.world.require(is_explained, f"{site.host} is revoked without cause")
        self._invite_again(site)

    def _reclaim_own_site(self, coordinator):
        """Moves the own site's directory if the error says so, or else revokes it."""
        error = coordinator.commands[-1].error
        if re.search(r"\bmove\b", error) and self._move_own_site():
            self.world.note_recovery("the own site's directory is moved as advised")
            return
        self.world.note_recovery("the own site is revoked as advised")
        self._revoke(*shlex.split(re.search("`diamondc (revoke .*?)`", error)[1]))

    def _move_own_site(self):
        """Returns whether it has moved an own site's directory beside the run's."""
        if self.world.story.own_site is None:
            return False
        site = self.own_site
        run_dir = self.coordinator.run_dir
        wanted = run_dir.with_name(f"{run_dir.name}-{site.host}")
        if wanted.exists() or not site.run_dir.exists():
            return False
        site.move(wanted)
        return True

    def _choose_other_directory(self, coordinator):
        """Gives up a directory that has only the model of the first round."""
        self.world.require(coordinator.num_rebuilds, "the run's directory is refused")
        self.world.note_recovery("the run is rebuilt in another directory as advised")
        shutil.rmtree(coordinator.run_dir)
        coordinator.move(coordinator.run_dir.with_name(f"{coordinator.run_dir.name}2"))

    def _accept_lost_steps(self, site):
        if (former := site.former_run_dir) and former.exists():
            # The site has warned that this directory has its checkpoints.
            self.world.note_recovery("the own site's directory is moved as advised")
            shutil.rmtree(site.run_dir)
            former.rename(site.run_dir)
            return
        is_explained = self.world.has_struck(
            "restore_site", "restore_backup", "damage_copy", *LOSSES
        )
        self.world.require(is_explained, f"{site.host} is refused without cause")
        if not site.is_own:  # The person at `serve` decides for that one.
            self._invite_again(site)

    def _await_other_replica(self, site):
        is_mislaid = self.world.has_struck("forget_checkpoints")
        self.world.require(is_mislaid, f"nobody can send {site.host} its stage")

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
        is_explained = self.world.has_struck(*CHANGES)
        self.world.require(is_explained, "--change is asked for without cause")
        self.world.note_recovery("--change is passed as advised")
        self._add_change()

    def _add_change(self):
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


# These are the errors that a fault may cause, each with what its text asks for. Any
# other error ends the story, such as a guard's refusal of an honest message.
ADVICE = {
    "^stopped": Operator._repeat,
    "no space left|input/output error": Operator._repeat,
    "run this command again later": Operator._repeat,
    "cannot reach the coordinator": Operator._repeat,
    "join again to see it|serve again, and": Operator._repeat,
    "is not finite": Operator._repeat_after_nan,
    "the privacy budget is used up": Operator._end_with_last_checkpoint,
    "this machine's site . was killed": Operator._repeat,
    "this machine's site . has exited for the reason above": Operator._follow_own_site,
    "`diamondc revoke": Operator._reclaim_own_site,
    "ask for a new (invitation|one)": Operator._invite_again,
    "only if that is lost, the site needs a new one": Operator._replace_used_invitation,
    "site . was revoked$": Operator._undo_revocation,
    "a new invitation for the site": Operator._accept_lost_steps,
    "if that is lost at all sites of this stage": Operator._await_other_replica,
    "record.json cannot be read.*--rebuild": Operator._rebuild,
    "was not served; choose another directory": Operator._choose_other_directory,
    "and it has none: serve with the former mesh": Operator._serve_former_cut,
    "serve without `keep`": Operator._give_up_best,
    "accept the change with --change": Operator._pass_change,
    "add `--give-up .*` to do without": Operator._give_up_as_advised,
}
# `invite`, `revoke` and `status` may meet a directory that is full, new or replaced.
BRIEF_ERRORS = (
    "no space left|input/output error|is not a (coordinator's )?run directory"
    "|there is no site|masked with the key"
)
