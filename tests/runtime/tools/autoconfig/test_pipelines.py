"""The planner fits a pipeline's bits to its link, and warns of a missing codec."""

from pathlib import Path

import pytest

from diamond.compiler.cost.machine import look_up_machine
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.holes import find_holes, load_filled
from diamond.dsl.load import load_text
from diamond.runtime.base.system.notes import pass_warnings
from diamond.runtime.tools.autoconfig.decisions import list_decisions
from diamond.runtime.tools.autoconfig.goals import Goal
from diamond.runtime.tools.autoconfig.planner import search_file
from diamond.runtime.tools.autoconfig.priors import EXACT, estimate_penalty
from diamond.runtime.tools.autoconfig.report import format_report, list_rows
from diamond.runtime.tools.autoconfig.trial import measure_penalties
from diamond.runtime.tools.comparison.trials import make_synchronous

PATH = "parallelism.site.compression"


def write_scheme(codec, link="1 Mbit/s"):
    return f"""
    model transformer {{ layers = 2; width = 64; heads = 2; context = 256 }}
    data text {{ batch = 256 }}
    hardware {{ link site = {link}, 1 us }}
    mesh {{ site = 2 }}
    parallelism {{ pipeline(microbatches = 2, compression = {codec}) over site }}
    """


def plan(codec, link):
    warnings, source = [], Source("a", write_scheme(codec, link))
    note, machine = pass_warnings(warnings.append), look_up_machine("a100", "fp32")
    goal = Goal(engine="mesh")
    return search_file(source, (), Path(), goal, note, machine), warnings


def test_fewer_bits_cost_more_steps():
    [decision] = list_decisions(find_holes(Source("a", write_scheme("auto"))))
    schemes = [load_text(write_scheme(each[PATH]))[0] for each in decision.options]
    penalties = [estimate_penalty(scheme) for scheme in schemes]
    factors = [penalty.factor for penalty in penalties]
    assert len(factors) > 2 and factors == sorted(set(factors))
    assert penalties[0] == EXACT
    # No gain of less than a percent is worth an inexact gradient.
    assert factors[1] >= 1.01
    # The small copy has no stages, and must not make their codec look free.
    assert measure_penalties(schemes, Path(), seeds=1) == penalties
    assert make_synchronous(schemes[-1]) == schemes[0]


def test_open_bits_have_the_candidates_of_an_open_codec():
    def list_schemes(codec):
        source = Source("a", write_scheme(codec))
        [decision] = list_decisions(find_holes(source))
        return [load_filled(source, (), values)[0] for values in decision.options]

    assert list_schemes("rotated(bits = auto)") == list_schemes("auto")[1:]


@pytest.mark.slow
def test_a_thin_link_gets_few_bits_and_a_fast_one_none():
    search, warnings = plan("auto", "1 Mbit/s")
    best = search.list_candidates()[0]
    assert best.scheme.parallelism[0].strategy.compression.bits == 4
    assert best.values[PATH] in format_report(search, list_rows(search))
    assert not warnings
    fast = [search.pricer.price_at(x, "site", 1e15) for x in search.list_candidates()]
    assert min(fast, key=lambda x: search.get_run(x).seconds).values == {PATH: "none"}


@pytest.mark.slow
def test_only_a_slow_link_under_an_uncompressed_pipeline_gets_a_warning():
    [warning] = plan("none", "1 Mbit/s")[1]
    assert "over site" in warning and "`compression = auto`" in warning
    assert not plan("none", "4000 Gbit/s")[1]
