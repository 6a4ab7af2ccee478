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

from diamond.compiler.collector import pause_collector
from tests.simulation import faults
from tests.simulation.askers import Askers
from tests.simulation.operators import Operator
from tests.simulation.patches import Patches
from tests.simulation.training import (
    LOCAL_QUORUM,
    LOCAL_TEAMS,
    QUORUM,
    REPLICAS,
    THREE_STAGES,
    TWO_STAGES,
    Settings,
)
from tests.simulation.world import Line, Violation, World

# A seed's last digit chooses the row, so `3:1000:10` compiles only one of them.
LAYOUTS = [
    *[dataclasses.replace(TWO_STAGES, num_steps=8)] * 3,
    TWO_STAGES,
    dataclasses.replace(THREE_STAGES, num_steps=8),
    QUORUM,
    LOCAL_QUORUM,
    LOCAL_TEAMS,
    *[REPLICAS] * 2,
]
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
        faults: Those of a drawn story.
        cues: Those of a written one, as `scenarios.py` describes, like `starts`.
    """

    settings: Settings
    seed: int = 0
    listeners: tuple[int, ...] = ()
    latency: float = 0.05
    step_seconds: float = 3.0
    restart_seconds: float = 2.0
    copy_every: float = 0.0
    best_step: int = 4
    num_askers: int = 0
    stays: bool = False
    faults: tuple[Fault, ...] = ()
    cues: tuple = ()
    starts: list[int] | None = None

    def describe(self):
        settings = self.settings
        return (
            f"seed {self.seed}: {settings.num_replicas} x {settings.num_stages} sites "
            f"{{{settings.rule}}}, ports at {list(self.listeners)}, latency "
            f"{self.latency} s, steps of {self.step_seconds} s, copies every "
            f"{self.copy_every} s, best at step {self.best_step}, "
            f"{self.num_askers} askers{', --stay' * self.stays}"
        )


def draw_story(seed):
    draw = random.Random(f"story {seed}")
    settings = LAYOUTS[seed % len(LAYOUTS)]
    has_routes = settings.num_stages > 1 and draw.random() < 0.4
    sites = range(settings.num_sites if has_routes else 0)
    # With few kinds in a story, the same ones meet repeatedly.
    kinds = draw.sample(faults.OUTAGES, 3) + draw.sample(faults.REPAIRS, 3)
    if draw.random() < 0.5:
        kinds.append(faults.replace_site)
    drawn = []
    for _ in range(draw.randint(2, 6)):
        # Some faults strike during the recovery from the one before.
        is_close = drawn and draw.random() < 0.4
        has_moment = draw.random() < 0.5
        fault = Fault(
            inflict=draw.choice(kinds),
            step=drawn[-1].step if is_close else draw.randint(0, settings.num_steps),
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
        copy_every=draw.choice([0.0, 0.0, 30.0, math.inf]),
        restart_seconds=draw.choice([2.0, 15.0]),
        best_step=draw.choice([4, *settings.evaluated_steps[:-1]]),
        faults=tuple(drawn),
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
        operator.invariants.install(patches)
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
    operator.run()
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
