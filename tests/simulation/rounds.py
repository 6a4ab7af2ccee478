"""Has what a group does after the end: a second round without one disk, or a branch."""

import contextlib
import dataclasses
from collections.abc import Callable

from diamond.runtime.base.storage.run_layout import format_step_name
from tests.simulation import faults
from tests.simulation.reports import LOSSES
from tests.simulation.training import FILES

FIRST_STEPS = 8  # A first round has so many steps, and both together `ALL_STEPS`.
ALL_STEPS = 12


@dataclasses.dataclass(frozen=True, kw_only=True)
class SecondRound:
    """Trains the finished run further, after one disk is lost.

    Attributes:
        victim: Chooses the machine that loses its disk, modulo their number.
        has_other_data: Whether a pipeline goes on with another file.
        readdress: A fault that gives the coordinator another address by then, if any.
        is_moved: Whether the coordinator's directory has been moved by then.
    """

    victim: int
    has_other_data: bool = False
    readdress: Callable | None = None
    is_moved: bool = False

    def play(self, operator):
        coordinator = operator.coordinator
        machines = operator.machines

        def strike(inflict, machine):
            faults.Strike(operator, inflict, machine=machine, seconds=0).run()

        with _between_rounds(operator):
            operator.world.counts["story: a second round"] += 1
            strike(lose_disk_after_the_end, machines[self.victim % len(machines)])
            if self.is_moved:
                strike(faults.move_directory, coordinator)
            if self.readdress:
                strike(self.readdress, coordinator)
            if self.has_other_data:
                strike(describe_other_data, coordinator)
        operator.await_end()


@dataclasses.dataclass(frozen=True, kw_only=True)
class Branch:
    """Trains on in new directories, and requires that the first run stays as it is.

    Attributes:
        choice: Chooses among the steps that all sites have kept, modulo their number.
    """

    choice: int

    def play(self, operator):
        world = operator.world
        operator.invariants.note_end()
        if not (steps := operator.invariants.list_branch_steps()):
            return
        step = steps[self.choice % len(steps)]
        origins = world.folder / "origins"
        with _between_rounds(operator):
            world.counts["story: a branch"] += 1
            world.log(f"all branch from step {step}")
            # The first run lies on other disks from here on, which no fault strikes.
            for machine in operator.machines:
                origin = origins / machine.run_dir.relative_to(world.folder)
                origin.parent.mkdir(parents=True, exist_ok=True)
                machine.run_dir.rename(origin)
                machine.origin = origin / "checkpoints" / format_step_name(step)
            for site in operator.sites:
                site.invitation = None
            operator.coordinator.num_rebuilds = 0
            operator.invariants.note_branch(step)
            contents = _read_files(origins)
        operator.await_end()
        world.require(
            _read_files(origins) == contents, "a branch has changed its origin"
        )


@contextlib.contextmanager
def _between_rounds(operator):
    """Ends what is left of the first round, and starts all anew after the block."""
    coordinator = operator.coordinator
    with operator.repairing:
        for machine in operator.machines:
            machine.kill()
        operator.invariants.note_end()
        yield
        settings = coordinator.settings
        coordinator.settings = dataclasses.replace(settings, num_steps=ALL_STEPS)
        for machine in operator.machines:
            machine.is_done = False
        operator.world.log("the second round begins")


def _read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def describe_other_data(strike):
    strike.tell("the next round has other data")
    strike.invariants.excuse_evaluations()
    settings = strike.coordinator.settings
    strike.coordinator.settings = dataclasses.replace(settings, file=FILES[1])


def _has_lost_redundancy(strike):
    """Returns whether earlier faults have rightly left the last step on one disk."""
    world = strike.world
    settings = strike.coordinator.settings
    redundant = strike.invariants.survey().find_redundant()
    if any(x.step == settings.num_steps for x in redundant):
        return False
    if settings.num_stages == 1:  # Whole replicas are each other's only copies.
        return world.has_struck(*LOSSES)
    # Ctrl-C or a revocation ends the last copy, and `serve` has to warn of that.
    serve = strike.coordinator.commands[-1]
    is_cut_short = serve.process.was_interrupted or world.has_struck("revoke_site")
    return is_cut_short and "has no copy here" in serve.text


def lose_disk_after_the_end(strike):
    invariants = strike.invariants
    machine = strike.machine
    last = 0 if _has_lost_redundancy(strike) else invariants.find_last_step()
    if not (last or invariants.can_lose(machine.host)):
        return
    if machine is strike.coordinator and strike.coordinator.settings.is_masked:
        return
    strike.tell(f"{machine.host} loses its disk after the end")
    machine.wipe()
    if machine is strike.coordinator:
        faults.serve_rebuilt(strike)
    else:
        machine.invitation = None
    invariants.accept_losses()
    invariants.promised_step = last
