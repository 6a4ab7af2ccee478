"""`explain` and `plan` use the device and the link of each site."""

import functools
import re
from dataclasses import replace
from pathlib import Path

import pytest
from pytest import approx

from diamond.compiler.actors.stages.timing import (
    count_message_bytes,
)
from diamond.compiler.cost.collectives import estimate_link_seconds
from diamond.compiler.cost.money import price_steps
from diamond.compiler.passes.begin_plan import make_mesh_axes
from diamond.compiler.plan import Plan
from diamond.compiler.plan.text import format_plan
from diamond.compiler.plan.transports import FRAME_RATIO
from diamond.compiler.program.estimation.estimates import add_work
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.diagnostics.wording import format_seconds
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.dsl.vocabulary.queries.site_hardware import list_stage_devices
from diamond.runtime.actors.check import find_group_problem
from diamond.runtime.assembly.estimates.calibration import find_machine
from diamond.runtime.assembly.estimates.stages import advise_on_memory, report_stages
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base import targets
from diamond.runtime.tools.autoconfig.goals import Goal
from diamond.runtime.tools.autoconfig.planner import search_file

REPLICAS = """
model mlp { }; data digits { batch = 6 }; mesh { site = 3 }
replicas over site { compression = %s }; hardware { %s }
"""
STAGES = """
model transformer { layers = 2; width = 32; heads = 2; context = 32 }
data text { batch = 18 }; mesh { stage = 2 }
parallelism { pipeline(microbatches = 1) over stage }; hardware { %s }
"""
TEAMS = STAGES.replace("mesh {", "replicas over site { }; mesh { site = 3;")


def gpu(memory="1 GB", tflops=100):
    return f"gpu(memory = {memory}, tflops = {tflops}, bandwidth = 1 TB/s)"


def load_replicas(hardware, compression="none"):
    return load_text(REPLICAS % (compression, hardware))[0]


@pytest.mark.parametrize(
    ("links", "seconds", "latency"),
    [
        ("8 B/s", 2 / 8, 0),
        ("8 B/s, down = 100 B/s", 1 / 8, 0),
        ("[9 B/s, 4 B/s, 9 B/s], [1 s, 2 s, 3 s], down = 100 B/s", 1 / 4, 3),
        ("8 B/s, down = [9 B/s, 9 B/s, 5 B/s]", 2 / 5, 0),
        ("8 B/s, 1 s; link coordinator = 9 B/s, 4 s", 6 / 9, 5),
        ("8 B/s; link coordinator = 100 B/s, down = 7 B/s", 3 / 7, 0),
    ],
)
def test_a_round_waits_for_the_slowest_direction_of_any_link(links, seconds, latency):
    scheme = load_replicas(f"link site = {links}; device = l4")
    plan = Plan("a", 1, 6, "fp32", axes=make_mesh_axes(scheme))

    class Gather:
        """Each site sends a byte, and gets those of the two others."""

        kind, turn, operand_bytes = "all-gather", 0, 1

        def wire_bytes(self, size):
            return size - 1

    arguments = plan.axes[0], [(Gather(), 1)], find_machine(scheme), "actors"
    expected = FRAME_RATIO * seconds + 2 * latency
    assert estimate_link_seconds(plan, *arguments) == approx(expected)
    assert ("relay" in format_plan(plan)) == (links != "8 B/s")


def test_the_slowest_replica_sets_the_pace():
    session = open_session(load_replicas(""), Path(), engine=None)
    plan = add_work(session.plan, session.task, session.step_shapes, is_on_cpu=False)

    def time(device):
        scheme = load_replicas(f"device = {device}")
        return price_steps(scheme, plan, find_machine(scheme), 1)[0].seconds

    # The A100 multiplies fp32 more slowly than the L4, which has the slower memory.
    assert time("[h100, l4, a100]") == max(time("l4"), time("a100")) > time("h100")


def test_each_replica_gets_a_verdict_and_may_be_absent():
    scheme = load_replicas("device = [h100, l4, h100]")
    text = targets.describe_fits(scheme, find_machine(scheme), 30 * 2**30, "estimated")
    assert "sites 0, 2: fits on h100" in text and "site 1: does not fit on l4" in text
    assert find_group_problem(scheme, 2) is None
    here = replace(find_machine(scheme), name="measured", memory=2**30)
    text = targets.describe_fits(replace(scheme, device="measured"), here, 2**31, "")
    assert text.startswith("does not fit on this machine: 2 GiB of 1 GiB")


def test_a_list_is_by_replica_or_by_host():
    def list_last(devices):
        hosted = find_hosted_pipeline(load_text(TEAMS % f"device = {devices}")[0])
        return list_stage_devices(hosted, 1)

    assert list_last("[l4, a100, h100]") == ["l4", "a100", "h100"]
    assert list_last("[l4, a100, l4, h100, l4, b200]") == ["a100", "h100", "b200"]


@functools.cache
def trace(text):
    scheme, _ = load_text(text % "device = l4")
    return report_stages(find_hosted_pipeline(scheme), Path(), find_machine(scheme))


def report(hardware, text=STAGES):
    scheme, _ = load_text(text % hardware)
    hosted, machine = find_hosted_pipeline(scheme), find_machine(scheme)
    return replace(trace(text), hosted=hosted, machine=machine)


def test_microbatches_of_one_row_are_not_advised_to_be_split():
    traced = trace(STAGES)
    plan = traced.stages[0].plan
    advice = advise_on_memory(
        traced.hosted.scheme, replace(plan, accumulate=plan.batch)
    )
    assert "shorter rows" in advice and "microbatches" not in advice


def test_only_the_stage_that_fits_barely_is_warned_of():
    close = report(f"device = [l4, {gpu('2 GiB', 100)}]")
    roomy, full, risk, advice, cut = close.iter_verdicts()
    assert "barely" not in roomy and full.endswith(", but only barely")
    assert "cuDNN" in risk and "more `microbatches`" in advice
    assert "unless `blocks` is set" in cut
    assert [row["fits"] for row in close.list_rows()] == [True, True]
    assert len([*report("device = l4").iter_verdicts()]) == 2


def test_each_stage_has_its_own_link_speed_and_verdict():
    def wait(links):
        return report(f"device = l4; link stage = {links}").time.step.exposed["stage"]

    # The one microbatch crosses each link once in each direction.
    size = count_message_bytes(trace(STAGES).stages[0].activations)
    unequal = wait("[1 B/s, 2 B/s], [1 h, 2 h], down = [4 B/s, 8 B/s]")
    assert unequal == approx(size * (1 + 1 / 2 + 1 / 4 + 1 / 8) + 6 * 3600)
    limited = wait("4 B/s; link coordinator = 1 B/s, 1 h, down = 2 B/s")
    assert limited == approx(size * (2 + 2 / 2) + 4 * 3600)

    # A direct route has the rate of its slower end, whatever the coordinator's link.
    links = "link stage = 4 B/s, 1 h, down = 8 B/s; link coordinator = 1 B/s, 9 h"
    both = report(f"device = l4; {links}")
    direct = both.serialize()["direct_step_seconds"]
    assert direct == approx(2 * size / 4 + 4 * 3600)
    assert re.search(f"direct routes.* takes {format_seconds(direct)}", both.describe())

    slow = report(f"device = [l4, {gpu('10 kB', 0.001)}]")
    assert slow.time.idle_shares[0] > 0.9 > 0.1 > slow.time.idle_shares[1]
    assert [row["fits"] for row in slow.list_rows()] == [True, False]
    assert "`stage 1` would not fit" in slow.describe_excess()
    assert "site 0 fits on l4" in slow.describe()
    hosted = slow.hosted._replace(scheme=replace(slow.hosted.scheme, device="measured"))
    here = replace(slow, hosted=hosted, machine=replace(slow.machine, memory=1))
    assert [row["fits"] for row in here.list_rows()] == [False, False]


def test_the_slowest_team_sets_the_pace():
    def time(hardware):
        return report(hardware, TEAMS).time.step.seconds

    assert time("device = [h100, l4, h100]") == time("device = l4")
    link = "device = l4; link site = "
    assert time(link + "[9 kB/s, 9 kB/s, 1 kB/s]") == time(link + "1 kB/s")


def test_a_plan_compares_each_stage_with_its_own_device():
    def fits(*sizes):
        devices = ", ".join(gpu(f"{round(1.3 * size)} B") for size in sizes)
        source = Source("a", text % f"device = [{devices}]; {link}")
        search = search_file(source, (), Path(), Goal(engine="actors"), print)
        [best] = search.list_candidates()
        faster = search.pricer.price_at(best, "stage", 2e6)
        assert faster.runs[0].seconds == approx(best.runs[0].seconds / 2, rel=0.01)
        return search.fits(best)

    text = STAGES.replace("layers = 2", "layers = 2; vocabulary = 9000")
    link = "link stage = [1 Mbit/s, 3 Mbit/s], down = 5 Mbit/s"
    first, last = (stage.peak_bytes for stage in trace(text).stages)
    assert fits(first, last) and not fits(last, first)
