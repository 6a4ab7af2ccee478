"""Has all that can go wrong in a story, with the repair that the guides describe.

A fault is a function in `OUTAGES` or `REPAIRS`. It gets a `Strike`, and calls
`strike.tell` unless it does not apply, as when a disk has the only checkpoint.
"""

import contextlib
import dataclasses
import shutil
import tempfile

from diamond.runtime.base.storage.sites import RECORD_FILE
from diamond.runtime.core.checkpoints import manifest
from diamond.runtime.federation.network.authority import Authority
from tests.simulation.disks import ARRAYS_FILE, damage_file
from tests.simulation.training import FILES

SECONDS = [2, 12, 40, 100]  # A drawn fault lasts one of these.
MAX_READS_UNTIL_ERROR = 40  # A start reads about so many files.
NUM_FAILING_COMMANDS = 6


class Strike:
    """A fault whose time has come.

    Attributes:
        machine: The victim.
        site: The victim of a fault that only a site can have.
        seconds: How long the fault lasts.
    """

    def __init__(self, operator, inflict, *, machine, seconds):
        self.operator = operator
        self.world = operator.world
        self.coordinator = operator.coordinator
        self.invariants = operator.invariants
        self.machine = machine
        self.site = machine
        if machine not in operator.sites:
            self.site = self.world.scheduler.random.choice(operator.sites)
        self.seconds = seconds
        self._inflict = inflict

    def run_in_turn(self):
        """Lets the fault strike once any earlier repair is over."""
        is_repair = self._inflict in REPAIRS
        with self.operator.repairing if is_repair else contextlib.nullcontext():
            if self.site not in self.operator.sites:  # A new cut has retired it.
                return
            if not (is_repair and self.invariants.has_model):
                self.run()

    def run(self):
        self._inflict(self)

    def settle(self):
        """Holds other repairs back until the run has saved, except in a scenario."""
        if not self.world.story.cues:
            self.wait_for_checkpoint()

    def tell(self, text):
        self.world.counts[f"fault: {self._inflict.__name__}"] += 1
        self.world.note_disturbance(self.seconds if self._inflict in OUTAGES else 0)
        self.world.log(f"FAULT after step {self.invariants.step}: {text}")

    def last(self):
        self.world.scheduler.sleep(self.seconds)

    def wait_for_checkpoint(self):
        self.operator.wait_for("records a checkpoint", seconds=600)


def kill(strike):
    strike.tell(f"{strike.machine.host} is killed, and stays off {strike.seconds} s")
    with strike.machine.held():
        strike.machine.kill()
        strike.last()


def kill_all(strike):
    strike.tell("all machines are killed")
    for machine in strike.operator.machines:
        machine.kill()


def cut_power(strike):
    """Unlike after a kill, nobody closes the sockets."""
    strike.tell(f"{strike.machine.host} has no power for {strike.seconds} s")
    _break_calls(strike, is_noticed=False)
    with strike.machine.held():
        strike.machine.kill()
        strike.last()


def press_ctrl_c(strike):
    strike.tell(f"Ctrl-C at {strike.machine.host}")
    with strike.machine.held():
        strike.machine.stop()


def suspend(strike):
    strike.tell(f"{strike.machine.host} sleeps for {strike.seconds} s")
    for command in strike.machine.list_running():
        command.process.suspended_until = strike.world.scheduler.now + strike.seconds


def reset_calls(strike):
    strike.tell(f"the calls of {strike.machine.host} are reset")
    _break_calls(strike, is_noticed=True)


def change_address(strike):
    strike.tell(f"the calls of {strike.machine.host} fall silent for good")
    _break_calls(strike, is_noticed=False)


def _break_calls(strike, *, is_noticed):
    for command in strike.machine.list_running():
        strike.world.network.break_calls(command.process, is_noticed=is_noticed)


def silence_link(strike):
    host = strike.machine.host
    strike.tell(f"the link of {host} is silent for {strike.seconds} s")
    for other in strike.operator.machines:
        strike.world.network.silence(host, other.host, strike.seconds)
        strike.world.network.silence(other.host, host, strike.seconds)


def silence_one_way(strike):
    sender = strike.machine.host
    others = [x.host for x in strike.operator.machines if x.host != sender]
    receiver = strike.world.scheduler.random.choice(others)
    strike.tell(f"nothing gets from {sender} to {receiver} for {strike.seconds} s")
    strike.world.network.silence(sender, receiver, strike.seconds)


def silence_instructions(strike):
    host = strike.site.host
    strike.tell(f"{host} hears nothing from the coordinator for {strike.seconds} s")
    strike.world.network.silence(strike.coordinator.host, host, strike.seconds)


def cut_routes(strike):
    host = strike.site.host
    if strike.world.story.listeners:
        strike.tell(f"{host} reaches only the coordinator for {strike.seconds} s")
        for other in strike.operator.sites:
            strike.world.network.silence(host, other.host, strike.seconds)
            strike.world.network.silence(other.host, host, strike.seconds)


def stall_request(strike):
    site = strike.site
    strike.tell(f"the calls of {site.host} are reset, and its next one gets no answer")
    strike.world.network.stalled_hosts.add(site.host)
    for command in site.list_running():
        strike.world.network.break_calls(command.process, is_noticed=True)


def fail_read(strike):
    strike.tell(f"one of the next reads of {strike.machine.host} will fail")
    _plan_failed_read(strike)


def fail_next_read(strike):
    """Is in neither list, since only a scenario knows which read comes next."""
    strike.tell(f"the next read of {strike.machine.host} will fail")
    strike.world.disks.reads_until_error[strike.machine.host] = 0


def fail_read_at_start(strike):
    """A start reads more files than anything else, and decides most by them."""
    strike.tell(f"{strike.machine.host} is killed, and a read of its start will fail")
    strike.machine.kill()
    _plan_failed_read(strike)


def fail_reads_of_advice(strike):
    """`invite`, `revoke` and `status` read too few files for other faults to hit."""
    strike.tell("each of the next brief commands will fail to read one file")
    strike.coordinator.num_failing_commands = NUM_FAILING_COMMANDS


def _plan_failed_read(strike):
    count = strike.world.scheduler.random.randrange(MAX_READS_UNTIL_ERROR)
    strike.world.disks.reads_until_error[strike.machine.host] = count


def compute_nan(strike):
    # After a second one, the run would rightly take itself to have diverged.
    if not strike.world.has_struck("compute_nan"):
        strike.tell(f"the device of {strike.site.host} computes a NaN")
        strike.world.nan_host = strike.site.host


def damage_transfers(strike):
    machine = strike.machine
    patterns = "sites/arriving/*", "sites/copying/[0-9]"
    if paths := [path for x in patterns for path in machine.run_dir.glob(x)]:
        strike.tell(f"{machine.host} crashes, and its unfinished transfers are damaged")
        machine.kill()
        for path in paths:
            damage_file(path)


def fill_disk(strike):
    host = strike.machine.host
    strike.tell(f"the disk of {host} is full for {strike.seconds} s")
    strike.world.disks.full_until[host] = strike.world.scheduler.now + strike.seconds


def damage_checkpoint(strike):
    site = strike.site
    if (folder := _find_newest(site)) and strike.invariants.can_lose(site.host):
        strike.tell(f"{site.host} crashes, and its {folder.name} is damaged")
        site.kill()
        damage_file(folder / ARRAYS_FILE)
        strike.invariants.accept_damage(folder)


def damage_copy(strike):
    coordinator = strike.coordinator
    folder = _find_newest(coordinator)
    is_safe = coordinator.is_training and strike.invariants.can_lose(coordinator.host)
    if folder and is_safe:
        strike.tell(f"the copy {folder.name} is damaged, and nobody notices")
        damage_file(folder / ARRAYS_FILE)
        strike.invariants.accept_damage(folder)


def _find_newest(machine):
    manifests = machine.run_dir.glob(f"checkpoints/step-*[0-9]/{manifest.NAME}")
    return max((path.parent for path in manifests), default=None)


def damage_record(strike):
    coordinator = strike.coordinator
    if (coordinator.run_dir / RECORD_FILE).exists() and _can_rebuild(strike):
        strike.tell("the coordinator crashes, and its record is left empty")
        coordinator.kill()
        (coordinator.run_dir / RECORD_FILE).write_bytes(b"")
        strike.settle()


def replace_site(strike):
    site = strike.site
    if strike.invariants.can_lose(site.host):
        strike.tell(f"{site.host} loses its disk, and another machine is invited")
        site.wipe()
        site.invitation = None
        strike.invariants.accept_losses()


def revoke_site(strike):
    """The site keeps its directory, and is invited again once it has been refused."""
    # Under masks, no other key could take the place of this one.
    if strike.coordinator.is_listening and not strike.coordinator.settings.is_masked:
        strike.tell(f"{strike.site.host} is revoked by mistake")
        strike.operator.revoke(strike.site)


def revoke_lost_site(strike):
    """On a terminal, the next `serve` makes an invitation, which accepts no loss."""
    site = strike.site
    if strike.coordinator.is_listening and strike.invariants.can_lose(site.host):
        strike.tell(f"{site.host} loses its disk, and is revoked before a restart")
        with site.held():
            site.wipe()
            site.invitation = None
            strike.invariants.accept_losses()
            strike.operator.revoke(site)
            strike.coordinator.kill()


def delete_checkpoints(strike):
    """Unlike a new machine, this site still has its key."""
    site = strike.site
    if _find_newest(site) and strike.invariants.can_lose(site.host):
        strike.tell(f"{site.host} is killed, and its checkpoints/ is deleted")
        site.kill()
        shutil.rmtree(site.run_dir / "checkpoints")
        strike.invariants.accept_losses()


def move_directory(strike):
    """At the coordinator, the directory of any own site is left behind."""
    coordinator = strike.coordinator
    is_friend = strike.machine is strike.site and not strike.site.is_own
    machine = strike.machine if is_friend else coordinator
    if any(command.has_trained for command in machine.commands[-1:]):
        strike.tell(f"{machine.host} is killed, and its run directory is moved")
        machine.kill()
        machine.move(machine.run_dir.with_name(f"{machine.run_dir.name}2"))


def listen_elsewhere(strike):
    """The friends go on dialling the old address, until they are told the new one."""
    strike.tell("the coordinator is killed, and gets another address")
    strike.coordinator.kill()
    strike.coordinator.port += 1


def invite_to_another_address(strike):
    """Each friend stops its `join`, and waits to be sent another line."""
    strike.tell("the coordinator gets another address, and all are invited anew")
    strike.coordinator.kill()
    strike.coordinator.port += 1
    _recall_invitations(strike)


def rebuild_coordinator(strike):
    if _can_rebuild(strike):
        strike.tell("the coordinator loses its disk, and is served with --rebuild")
        strike.coordinator.wipe()
        _rebuild(strike)


def rebuild_from_copy(strike):
    """The guides have people fetch the run directory without its keys and record."""
    coordinator = strike.coordinator
    if (coordinator.run_dir / "sites").exists() and _can_rebuild(strike):
        strike.tell("the coordinator loses sites/, and is served with --rebuild")
        coordinator.kill()
        shutil.rmtree(coordinator.run_dir / "sites")
        _rebuild(strike)


def lose_all_but_copy(strike):
    coordinator = strike.coordinator
    if strike.invariants.survey().find_copied():
        strike.tell("all disks are lost, just after the copy was fetched")
        coordinator.kill()
        shutil.rmtree(coordinator.run_dir / "sites")
        for site in strike.operator.sites:
            site.wipe()
        _rebuild(strike)


def _can_rebuild(strike):
    # Under masks, the sites know each other by keys that this coordinator has signed.
    is_masked = strike.coordinator.settings.is_masked
    return not is_masked and strike.invariants.can_lose(strike.coordinator.host)


def _rebuild(strike):
    serve_rebuilt(strike)
    strike.invariants.accept_losses()
    strike.settle()


def serve_rebuilt(strike):
    strike.coordinator.num_rebuilds += 1
    _recall_invitations(strike)


def _recall_invitations(strike):
    for site in strike.operator.sites:
        site.kill()
        site.invitation = None


def restore_backup(strike):
    if _can_back_up(strike.coordinator) and _restore_later(strike, strike.coordinator):
        strike.settle()


def _can_back_up(coordinator):
    """Under masks, the manual asks for a backup that has the keys of all sites."""
    settings = coordinator.settings
    if not (coordinator.is_listening and settings.is_masked):
        return coordinator.is_listening
    enrolled = Authority.open(coordinator.run_dir).list_enrolled()
    return len(enrolled) == settings.num_sites


def restore_site(strike):
    # Whole replicas would wait for a person, without an error that says so.
    is_stage = strike.coordinator.settings.num_stages > 1
    if is_stage and any(x.has_trained for x in strike.site.list_running()):
        _restore_later(strike, strike.site)


def _restore_later(strike, machine):
    """Takes a backup of a disk, and returns whether it has been put back."""

    def list_keys():
        invitation = strike.site.invitation if machine is strike.site else None
        # A branch is another run, with keys of its own.
        return strike.coordinator.num_rebuilds, invitation, machine.origin

    backup = tempfile.mkdtemp(dir=strike.world.folder)
    shutil.copytree(machine.run_dir, backup, dirs_exist_ok=True)
    step = strike.invariants.step
    keys = list_keys()
    # The backup ages by one to four checkpoints, while other repairs may happen.
    strike.operator.repairing.release()
    for _ in range(1 + SECONDS.index(strike.seconds)):
        strike.wait_for_checkpoint()
    strike.operator.repairing.acquire()
    if keys != list_keys() or not strike.invariants.can_lose(machine.host):
        return False
    strike.tell(f"{machine.host} is restored from a backup of step {step}")
    machine.wipe()
    shutil.copytree(backup, machine.run_dir)
    strike.invariants.accept_losses()
    return True


def join_twice(strike):
    site = strike.site
    if _is_training_friend(site):
        strike.tell(f"a second `join` at {site.host}, and a third with another --out")
        with site.held():
            second = site.start()
            if strike.world.wait_until(lambda: not second.is_running, seconds=60):
                _join_elsewhere(strike, site)
            else:  # The first has ended just in time.
                site.kill()


def mistype_out(strike):
    site = strike.site
    if _is_training_friend(site):
        strike.tell(f"{site.host} is killed, and joins with a mistyped --out")
        with site.held():
            site.kill()
            _join_elsewhere(strike, site)


def forget_checkpoints(strike):
    site = strike.site
    if site.invitation and _is_training_friend(site):
        strike.tell(f"{site.host} is moved to another folder, without its checkpoints")
        with site.held():
            site.kill()
            ignore = shutil.ignore_patterns("checkpoints")
            shutil.copytree(
                site.run_dir, site.run_dir.with_name("other"), ignore=ignore
            )
            _join_elsewhere(strike, site)


def _is_training_friend(site):
    """Returns whether a site trains, with a `join` that its own user has typed."""
    return not site.is_own and any(x.has_trained for x in site.list_running())


def _join_elsewhere(strike, site):
    """Joins with a new directory, which the user keeps if the site trains there."""
    if not site.invitation:
        return
    other_dir = site.run_dir.with_name("other")
    command = site.start(other_dir)
    strike.world.wait_until(lambda: command.has_trained or not command.is_running, 200)
    if command.has_trained or command.is_running:
        site.kill()
    if command.has_trained:
        shutil.rmtree(site.run_dir)
        other_dir.rename(site.run_dir)
    shutil.rmtree(other_dir, ignore_errors=True)
    strike.invariants.accept_losses()


def change_rate(strike):
    """The user forgets `--change`, until the error asks for it."""
    settings = strike.coordinator.settings
    # Each further combination would take seconds to compile.
    is_usual = settings == strike.world.story.settings and settings.keeps_best
    if is_usual and settings.num_stages < 3 and not settings.is_private:
        strike.tell("the run is stopped, and goes on at half the learning rate")
        _serve_anew(strike, rate=settings.rate / 2)


def cut_anew(strike):
    settings = strike.coordinator.settings
    is_usual = settings.rate == strike.world.story.settings.rate
    if (
        settings.num_replicas == 1
        and is_usual
        and strike.invariants.survey().find_copied()
    ):
        num_stages = settings.recut().num_stages
        strike.tell(f"the run is stopped, and goes on with {num_stages} stages")
        _serve_anew(strike, num_stages=num_stages)


def train_longer(strike):
    """Is in neither list, since only a scenario waits until the model has arrived."""
    strike.tell("the finished run is served again, with four more steps")
    for machine in strike.operator.machines:
        machine.kill()
    settings = strike.coordinator.settings
    num_steps = settings.num_steps + 4
    strike.coordinator.settings = dataclasses.replace(settings, num_steps=num_steps)
    strike.invariants.accept_losses()


def change_data(strike):
    """Is in neither list, since the story's best step has to come after it."""
    strike.tell("the run is stopped, and goes on with other data")
    _serve_anew(strike, file=FILES[1])


def _serve_anew(strike, **changes):
    coordinator = strike.coordinator
    with coordinator.held():
        coordinator.stop()
        if strike.invariants.step == coordinator.settings.num_steps:
            return
        coordinator.settings = dataclasses.replace(coordinator.settings, **changes)
        strike.operator.fit_sites()
        strike.invariants.accept_losses()
    strike.settle()


OUTAGES = [
    kill,
    kill_all,
    cut_power,
    press_ctrl_c,
    suspend,
    reset_calls,
    change_address,
    silence_link,
    silence_one_way,
    silence_instructions,
    cut_routes,
    stall_request,
    fail_read,
    fail_read_at_start,
    fail_reads_of_advice,
    compute_nan,
    damage_transfers,
    fill_disk,
]
REPAIRS = [
    damage_checkpoint,
    damage_copy,
    damage_record,
    replace_site,
    revoke_site,
    revoke_lost_site,
    delete_checkpoints,
    move_directory,
    listen_elsewhere,
    invite_to_another_address,
    rebuild_coordinator,
    rebuild_from_copy,
    lose_all_but_copy,
    restore_backup,
    restore_site,
    join_twice,
    mistype_out,
    forget_checkpoints,
    change_rate,
    cut_anew,
]
