"""Asks the planner how Diamond should exchange on the link without a limit.

Diamond's other settings are fitted to thin links, and would only cost steps here.
"""

import os
from pathlib import Path

from benchmarks.planning.prediction.timing import CORES, share_cores
from benchmarks.thin_links.frontier import footing
from benchmarks.thin_links.frontier.contenders import CODEC, RULE, Trial
from benchmarks.thin_links.frontier.contest import SCHEMES, scheme_of
from benchmarks.thin_links.frontier.results import Choice
from diamond.compiler.cost.machine import Machine
from diamond.dsl.diagnostics.source import Source
from diamond.runtime.assembly.estimates.probes import measure_machine
from diamond.runtime.tools.autoconfig.goals import Goal
from diamond.runtime.tools.autoconfig.planner import search_file

# This is how the planner is told of the links between namespaces that nothing shapes.
LINK = "10 Gbit/s, 50 us"


def measure_host() -> Machine:
    """Returns the speeds of one core, which is what a host of the contest has."""
    footing.take(0)
    machine = measure_machine("fp32")
    os.sched_setaffinity(0, CORES)
    return machine


def ask_planner(trial: Trial, steps: int, machine: Machine) -> Choice:
    """Returns the planner's exchange for a synchronous trial that takes `steps`."""
    [axis] = scheme_of("ddp").mesh
    source = Source("ddp", (SCHEMES / "ddp.diamond").read_text())
    overrides = [*trial.overrides, f"train.steps={steps}", f"hardware.host={LINK}"]
    overrides += [f"{RULE}=auto", f"{CODEC}=auto"]
    host, goal = share_cores(machine, axis.size), Goal(engine="mesh")
    best = search_file(source, overrides, Path(), goal, machine=host).run()
    assert best.penalty is not None
    return Choice(best.values[RULE], best.values[CODEC], best.penalty.factor)
