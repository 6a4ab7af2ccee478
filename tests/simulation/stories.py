"""Draws a story from a seed, and plays it."""

import dataclasses
import hashlib
import math
import random
import re
import shutil
import sys
import traceback
from collections import Counter
from collections.abc import Callable
from functools import partial

from diamond.compiler.backend.collector import pause_collector
from tests.simulation import faults
from tests.simulation.askers import Askers
from tests.simulation.operators import Operator
from tests.simulation.patches import Patches
from tests.simulation.rounds import (
    ALL_STEPS,
    FIRST_STEPS,
    Branch,
    SecondRound,
)
from tests.simulation.training import (
    ADAPTED,
    LOCAL_QUORUM,
    LOCAL_TEAMS,
    MASKED,
    OWN_RULE,
    PRIVATE,
    QUORUM,
    REPLICAS,
    SERVER,
    THREE_STAGES,
    TWO_STAGES,
    Settings,
)
from tests.simulation.world import Line, Violation, World

# A seed's last digit chooses the row, so `3:1000:10` compiles only one of them. Its
# other digits take turns through the row.
LAYOUTS = [
    [dataclasses.replace(TWO_STAGES, num_steps=8)],
    [dataclasses.replace(TWO_STAGES, num_steps=8)],
    [ADAPTED],
    [TWO_STAGES],
    [dataclasses.replace(THREE_STAGES, num_steps=8)],
    [QUORUM],
    [LOCAL_QUORUM],
    [LOCAL_TEAMS],
    [REPLICAS, SERVER],
    [OWN_RULE, MASKED, PRIVATE],
]
SECOND_ROUND_SHARE = 0.35
BRANCH_SHARE = 0.1
# A fault waits this long for its moment, and then strikes anyway.
MOMENT_SECONDS = 30.0
# Half of the faults strike at one of these, since a drawn time would rarely hit them.
MOMENTS = [
    "sends saved",
    "sends train",
    "sends rollback",
    "sends meet",
    "sends ask parcel",
    "sends offer parcel",
    "sends parcel piece",
    "sends receipt",
    "receives a piece",
    "sends finish",
    "writes MANIFEST.json",
    "writes record.json",
    "deletes MANIFEST.json",
]
# In a story with askers, one fault strikes at one of these.
ANSWER_MOMENTS = ["sends pause", "sends decode", "sends decoded", "sends resume"]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Fault:
    """A fault, which waits for its step, then for any moment, and then for its delay.

    Attributes:
        inflict: A function of `faults.py`.
        victim: Chooses a machine, modulo their number.
        hits_actor: Whether the victim is instead the machine that the moment is about.
        seconds: How long it lasts.
    """

    inflict: Callable
    step: int
    moment: str | None
    delay: float
    victim: int
    hits_actor: bool
    seconds: int


@dataclasses.dataclass(frozen=True, kw_only=True)
class Story:
    """A run with its faults. The seed also decides the order of threads and all delays.

    Attributes:
        listeners: The sites that open a port for direct routes.
        restart_seconds: The longest time until a command that has ended is repeated.
        num_askers: How many people keep prompting the stages.
        stays: Whether the run is served with --stay.
        stay_seconds: How long after the final model somebody then presses Ctrl-C.
        own_site: The value of --site, if any.
        has_terminal: Whether the commands print to a terminal, and not to a log.
        prefers_change: Whether people try to accept a loss with --change.
        hub_failure_rate: The share of the requests to the Hub that go wrong.
        second_round: How the run goes on after its end, if it does.
        faults: Those of a drawn story.
        cues: Those of a written one, as `scenarios.py` describes, like `starts`.
    """

    settings: Settings
    seed: int = 0
    listeners: tuple[int, ...] = ()
    latency: float = 0.05
    step_seconds: float = 3.0
    restart_seconds: float = 2.0
    copy_every: float = 0
    best_step: int = 4
    num_askers: int = 0
    stays: bool = False
    stay_seconds: float = 90.0
    own_site: int | None = None
    has_terminal: bool = False
    prefers_change: bool = False
    hub_failure_rate: float = 0.0
    second_round: SecondRound | Branch | None = None
    faults: tuple[Fault, ...] = ()
    cues: tuple = ()
    starts: list[int] | None = None

    def list_features(self):
        settings = self.settings
        features = {
            "`serve --site`": self.own_site is not None,
            "a terminal": self.has_terminal,
            "LoRA on a base from the Hub": settings.is_adapted,
            "a rule with a state of its own": settings.rule == OWN_RULE.rule,
            "masks": settings.is_masked,
            "privacy": settings.is_private,
        }
        return [name for name, is_there in features.items() if is_there]

    def describe(self):
        settings = self.settings
        return (
            f"seed {self.seed}: {settings.num_replicas} x {settings.num_stages} sites "
            f"{{{settings.rule}}}, ports at {list(self.listeners)}, latency "
            f"{self.latency} s, steps of {self.step_seconds} s, copies every "
            f"{self.copy_every} s, best at step {self.best_step}, "
            f"{self.num_askers} askers{', --stay' * self.stays}, own site "
            f"{self.own_site}, with {self.list_features()}"
        )


def draw_story(seed):
    draw = random.Random(f"story {seed}")
    turn, row = divmod(seed, len(LAYOUTS))
    settings = LAYOUTS[row][turn % len(LAYOUTS[row])]
    num_steps = settings.num_steps
    best_steps = [4, *settings.evaluated_steps[:-1]]
    if second_round := _draw_second_round(draw, settings):
        settings = dataclasses.replace(settings, num_steps=FIRST_STEPS)
        num_steps = ALL_STEPS
        # In a branch, and with other data, the earlier evaluations do not count.
        is_anew = isinstance(second_round, Branch) or second_round.has_other_data
        best_steps = [ALL_STEPS] if is_anew else [4, ALL_STEPS]
    has_routes = settings.num_stages > 1 and draw.random() < 0.4
    sites = range(settings.num_sites if has_routes else 0)
    # With few kinds in a story, the same ones meet repeatedly.
    kinds = draw.sample(faults.OUTAGES, 3) + draw.sample(faults.REPAIRS, 3)
    if draw.random() < 0.5:
        kinds.append(draw.choice([faults.replace_site, faults.revoke_lost_site]))
    if draw.random() < 0.3:
        kinds += [
            faults.fail_read,
            faults.fail_read_at_start,
            faults.fail_reads_of_advice,
        ]
    own_site = draw.choice([None, None, None, 0, 1])
    if own_site is not None:
        kinds.append(faults.move_directory)
    drawn = []
    for _ in range(draw.randint(2, 6)):
        # Some faults strike during the recovery from the one before.
        is_close = drawn and draw.random() < 0.4
        has_moment = draw.random() < 0.5
        fault = Fault(
            inflict=draw.choice(kinds),
            step=drawn[-1].step if is_close else draw.randint(0, num_steps),
            moment=draw.choice(MOMENTS) if has_moment else None,
            delay=0.0 if has_moment else draw.uniform(0, 20 if is_close else 3),
            victim=draw.randrange(60),
            hits_actor=has_moment and draw.random() < 0.7,
            seconds=draw.choice(faults.SECONDS),
        )
        drawn.append(fault)
    # These have their own numbers, so that a story without askers stays the same.
    draw_askers = random.Random(f"askers {seed}")
    num_askers = draw_askers.choice([0, 0, 0, 1, 2]) if settings.num_stages > 1 else 0
    if num_askers:
        moment = draw_askers.choice(ANSWER_MOMENTS)
        drawn[0] = dataclasses.replace(drawn[0], moment=moment, delay=0.0)
    return Story(
        num_askers=num_askers,
        stays=num_askers > 0 and draw_askers.random() < 0.4,
        seed=seed,
        settings=settings,
        listeners=tuple(site for site in sites if draw.random() < 0.7),
        latency=draw.choice([0.005, 0.05, 0.4]),
        step_seconds=draw.choice([0.3, 2.0, 6.0]),
        copy_every=draw.choice([0, 0, 30, math.inf]),
        restart_seconds=draw.choice([2.0, 15.0]),
        best_step=draw.choice(best_steps),
        own_site=own_site,
        has_terminal=draw.random() < 0.5,
        hub_failure_rate=draw.choice([0.0, 0.3, 0.3]),
        prefers_change=draw.random() < 0.4,
        second_round=second_round,
        faults=tuple(drawn),
    )


def _draw_second_round(draw, settings):
    chance = draw.random()
    # The noise of a private run is calibrated for the steps that it began with.
    if settings.is_private or chance > SECOND_ROUND_SHARE + BRANCH_SHARE:
        return None
    if chance > SECOND_ROUND_SHARE:  # The keys of masks belong to one run.
        return None if settings.is_masked else Branch(choice=draw.randrange(60))
    return SecondRound(
        victim=draw.randrange(60),
        has_other_data=settings.num_stages > 1 and draw.random() < 0.5,
        readdress=draw.choice(
            [*[None] * 4, faults.listen_elsewhere, faults.invite_to_another_address]
        ),
        is_moved=draw.random() < 0.2,
    )


@dataclasses.dataclass(frozen=True)
class Outcome:
    """What has happened in a story. `failure` is empty if all invariants have held."""

    story: Story
    lines: list[Line]
    counts: Counter
    failure: str

    @property
    def digest(self):
        """Stands for the exact time of every line, which any other schedule moves."""
        times = repr([line.seconds for line in self.lines])
        return hashlib.sha256(times.encode()).hexdigest()[:8]

    def describe(self, *, has_details):
        shown = (line for line in self.lines if has_details or not line.is_detail)
        lines = [f"{line.seconds:8.2f} s  {line.text}" for line in shown]
        return "\n".join([self.story.describe(), *lines])


def play(story, training):
    """Runs a story in a folder beside the data of `training`."""
    folder = training.root / "hosts"
    folder.mkdir()
    world = World(story, folder, training)
    failure = ""
    # The collector would run finalizers at moments that depend on earlier stories.
    with pause_collector(), Patches.context() as patches:
        # Each `join` sets this hook, and they do not end in the reverse order.
        patches.setattr(sys, "unraisablehook", sys.unraisablehook)
        world.install(patches)
        operator = Operator(world)
        operator.install(patches)
        askers = Askers(operator)
        askers.install(patches)

        try:
            world.scheduler.run(partial(_direct, operator, askers, story))
        except Violation as violation:
            failure = str(violation)
        except Exception as error:
            failure = f"a thread has died of {error!r}"
            world.log(traceback.format_exc(limit=-8))
    shutil.rmtree(folder)
    return Outcome(story, world.lines, world.counts, failure)


def _direct(operator, askers, story):
    world = operator.world
    if story.stays:
        world.scheduler.spawn(askers.end_stay)
    for fault in story.faults:
        world.scheduler.spawn(partial(_inflict, operator, fault))
    cues = list(story.cues)
    world.scheduler.spawn(partial(_follow_cues, operator, cues))
    world.counts.update(f"story: {x}" for x in story.list_features())
    operator.start()
    operator.await_end()
    if story.second_round:
        story.second_round.play(operator)
    world.scheduler.sleep(0)  # The last events may be cues.
    world.require(not cues, f"the run has ended before the cue {cues[:1]}")
    starts = operator.invariants.starts
    world.require(story.starts in (None, starts), f"the starts were from {starts}")


def _inflict(operator, fault):
    """Waits for a fault's step and moment, and lets it strike."""
    world = operator.world
    world.wait_until(lambda: operator.invariants.step >= fault.step)
    if fault.moment:
        operator.wait_for(fault.moment, MOMENT_SECONDS)
    world.scheduler.sleep(fault.delay)
    machines = operator.machines
    machine = machines[fault.victim % len(machines)]
    if fault.hits_actor:
        machine = next((x for x in machines if x.host == world.last_actor), machine)
    strike = faults.Strike(
        operator, fault.inflict, machine=machine, seconds=fault.seconds
    )
    strike.run_in_turn()


def _follow_cues(operator, cues):
    """Removes each cue from the list once it has come."""
    world = operator.world

    def take_event(pattern):
        while world.wait_until(lambda: world.events):
            if re.search(pattern, world.events.popleft()):
                return

    def let_strike(inflict, host, seconds=faults.SECONDS[0]):
        [machine] = [x for x in operator.machines if x.host == host]
        strike = faults.Strike(operator, inflict, machine=machine, seconds=seconds)
        world.scheduler.spawn(strike.run_in_turn)
        take_event("FAULT")

    while cues:
        match cues[0]:
            case int(step):
                while operator.invariants.step < step:
                    take_event("ends a step")
            case str(pattern):
                take_event(pattern)
            case fault:
                let_strike(*fault)
        del cues[0]


def shrink(outcome, training):
    """Returns a failing outcome without the faults that its failure does not need."""
    for fault in reversed(outcome.story.faults):
        others = tuple(x for x in outcome.story.faults if x is not fault)
        shorter = play(dataclasses.replace(outcome.story, faults=others), training)
        if shorter.failure == outcome.failure:
            outcome = shorter
    return outcome
