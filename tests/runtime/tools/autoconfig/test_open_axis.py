"""One `auto over AXIS` weighs replicas against stages, each at its best."""

from dataclasses import replace
from pathlib import Path

import pytest
from pytest import approx

from diamond.compiler.cost.machine import look_up_machine
from diamond.dsl import holes
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.load import load_source
from diamond.dsl.vocabulary import Expert
from diamond.runtime.tools.autoconfig import (
    bounds,
    decisions,
    pipelines,
    report,
    tuning,
)
from diamond.runtime.tools.autoconfig.candidates import Pricer
from diamond.runtime.tools.autoconfig.goals import Goal
from diamond.runtime.tools.autoconfig.planner import load_any, search_file
from diamond.runtime.tools.autoconfig.stages import find_planned_stages

A100 = look_up_machine("a100", "bf16")
SITE = "parallelism.site"
MLP = "model mlp { width = 64; layers = 1 }\ndata digits { batch = 600 }\n"
THIN = "link site = 10 Mbit/s, 20 ms"
BUS = "link site = 800 Gbit/s, 1 us"


def write(model="layers = 3", train="remat = block", hardware=THIN, batch=64, sites=3):
    return f"""
    model transformer {{ width = 512; heads = 4; context = 256; {model} }}
    data text {{ batch = {batch} }}
    train {{ precision = bf16; {train} }}
    hardware {{ {hardware} }}
    mesh {{ site = {sites} }}
    parallelism {{ auto over site }}
    """


def plan(text, machine=A100, **goal):
    notes, source = [], Source("a", text)
    search = search_file(source, (), Path(), Goal(**goal), notes.append, machine)
    rows = report.list_rows(search)
    best = rows[0].candidate
    written = load_source(Source("a", holes.fill_holes(source, best.values)))
    assert written.scheme == best.scheme
    text = " ".join([*notes, report.format_report(search, rows)])
    return search, best, " ".join(text.split())


def list_options(text):
    """Returns the values that each open path may get."""
    source = Source("a", text)
    holes.check_fillable(source)
    written = decisions.list_decisions(holes.find_holes(source))
    found = decisions.complete_decisions(written, source, (), load_any(source, ()))
    return {h.path: [x[h.path] for x in d.options] for d in found for h in d.holes}


@pytest.mark.parametrize("train", ["", "train { }", "train {\n steps = 9 # few\n}"])
def test_implied_values_give_one_scheme_in_tree_text_and_overrides(train):
    text = "model transformer { }\nmesh { site = 2 }\nparallelism { auto over site }\n"
    source = Source("a", text + train)
    values = {SITE: "replicas", "train.remat": "block", "train.accumulate": "2"}
    values["replicas.site.consistency"] = "local(every = 3)"
    values["replicas.site.compression"] = "int8"
    scheme = holes.load_filled(source, (), values).scheme
    assert (scheme.train.accumulate, scheme.replicas[0].consistency.every) == (2, 3)
    assert load_source(Source("a", holes.fill_holes(source, values))).scheme == scheme
    overrides = holes.list_overrides(source, (), values)
    assert load_source(source, overrides).scheme == scheme


def test_what_the_user_has_written_stays():
    assert [*list_options(write(train="remat = none; accumulate = 1"))] == [SITE]
    assert {*list_options(write(train=""))} == {SITE, "train.remat", "train.accumulate"}
    source = Source("a", write(train=""))
    with pytest.raises(ValueError, match="no `auto`"):
        holes.load_filled(source, ["train.remat=none"], {"train.remat": "block"})


@pytest.mark.parametrize(
    ("batch", "accumulate", "count"), [(64, 1, 64), (35, 5, 7), (1, 1, 1), (162, 1, 81)]
)
def test_the_first_pipeline_divides_any_batch(batch, accumulate, count):
    options = list_options(write(train=f"accumulate = {accumulate}", batch=batch))
    assert options[SITE][0] == pipelines.write(count, "rotated(bits = 4)")


def test_open_microbatches_go_up_to_one_example_each():
    text = write(batch=384).replace("auto over", "pipeline(microbatches = auto) over")
    assert list_options(text)[f"{SITE}.microbatches"][-2:] == ["192", "384"]


def test_open_settings_of_a_pipeline_take_one_trace_if_the_guess_wins():
    pipeline = "pipeline(microbatches = auto, compression = auto) over"
    text = write("layers = 2", batch=8, sites=2).replace("auto over", pipeline)
    search, best, _ = plan(text)
    assert best.hosted.pipeline.microbatches == 8 and not best.scaled_at
    assert search.pricer.stages.num_traced == 1
    other = search.pricer.price({**best.values, f"{SITE}.compression": "none"})
    assert other.stages[0].programs["update"] is best.stages[0].programs["update"]


def test_expert_is_tried_only_for_a_mixture():
    assert "expert" in list_options(write("layers = 3; experts = 6"))[SITE]
    assert "expert" not in list_options(write())[SITE]


def test_what_the_engine_refuses_is_not_traced():
    pricer = Pricer(Source("a", write(batch=6)), (), Path(), A100, "actors")
    pricer.announce = lambda values: pytest.fail(f"{values} is traced")
    assert "--engine actors" in pricer.price({SITE: "zero(stage = 3)"}).reason


def test_accumulate_is_the_least_that_fits():
    text = MLP + "train { accumulate = auto }"
    search, whole, _ = plan(text)
    assert whole.scheme.train.accumulate == 1
    four, five = (search.pricer.price({decisions.ACCUMULATE: x}) for x in "45")
    search.pricer.machine = replace(A100, memory=four.memory)
    share = search.pricer.count_usable_bytes(whole) / four.memory
    tight = replace(A100, memory=int((four.memory + five.memory) / 2 / share))
    assert plan(text, tight)[1].values == five.values
    # If not even the state fits, nothing more is traced.
    assert len(plan(text, replace(A100, memory=1000))[0].list_candidates()) == 1


@pytest.mark.parametrize("link", [THIN, BUS])
def test_replicas_get_an_exchange_only_on_a_network(link, monkeypatch):
    exchanges = [("synchronous", "none"), ("local(every = 32)", "none")]
    monkeypatch.setattr(decisions, "list_exchanges", lambda: exchanges)
    monkeypatch.setattr(decisions, "STRATEGIES", decisions.STRATEGIES[:2])
    text = write(hardware=link)
    search, best, said = plan(MLP + text[text.index("hardware") :])
    assert ("replicas, local(every = 32)" in said) == (link == THIN)
    assert len(best.values) == (3 if link == THIN else 1)
    assert search.find_plain(best).values.keys() == {SITE}


def test_three_sites_with_a_batch_of_64_get_coded_stages_on_their_own_hosts():
    search, best, said = plan(write(train="", batch=64))
    assert "remat = none: no faster, since a link limits the speed" in said
    assert best.hosted.pipeline.compression.bits <= 4
    assert not best.scaled_at
    assert search.pricer.stages.num_traced <= 3 < len(search.list_candidates())
    assert "the times hold if the coordinator relays" in said


def test_scaled_stages_are_close_to_traced_ones():
    pricer = Pricer(Source("a", write("layers = 2", sites=2)), (), Path(), A100)
    pricer.price({SITE: pipelines.write(16, "rotated(bits = 4)")})
    for text in pipelines.write(8, "rotated(bits = 6)"), pipelines.write(32):
        scaled = pricer.price({SITE: text}, may_scale=True)
        traced = pricer.refine(scaled)
        assert scaled.scaled_at and not traced.scaled_at
        assert scaled.runs[0].seconds == approx(traced.runs[0].seconds, rel=0.03)
    # The last trace has no codec, and so cannot tell what coding costs.
    coded = pricer.load({SITE: pipelines.write(32, "rotated(bits = 8)")})
    assert pricer.stages.scale(find_planned_stages(coded)) is None


def test_a_cut_is_moved_away_from_a_slow_card():
    hardware = f"{BUS}; device = [l4, h100]"
    text = write("layers = 6", hardware=hardware, sites=2)
    pricer = Pricer(Source("a", text), (), Path(), A100)
    poor = pricer.price({SITE: pipelines.write(8, cut=(4, 2))})
    *_, cuts = tuning.iter_nearby_pipelines(poor, "site", pricer)
    assert cuts == [pipelines.write(8, cut=(1, 5))]


def test_sharding_divides_the_least_memory():
    text = MLP + "train { optimizer = adam(lr = 0.1) }\nmesh { site = 3 }\n"
    source = Source("a", text + "parallelism { auto over site }")
    known = Pricer(source, (), Path(), A100, "mesh").price({SITE: "replicas"})
    # These count the weights, their gradients and Adam's two moments.
    for stage, num_copies in [(2, 1 + 3 / 3), (3, 4 / 3)]:
        sharded = text + f"parallelism {{ zero(stage = {stage}) over site }}"
        scheme = load_source(Source("a", sharded)).scheme
        expected = num_copies * 4 * known.plan.num_parameters
        assert bounds.count_least_bytes(scheme, known) == approx(expected, rel=1e-3)


@pytest.mark.slow
def test_bounds_lie_below_what_a_trace_finds_and_rule_out_losers():
    text = write("layers = 2", sites=2)
    pricer = Pricer(Source("a", text), (), Path(), A100, "mesh")
    candidates = [pricer.price({SITE: each}) for each in decisions.STRATEGIES]
    known = candidates[0]
    for each in candidates:
        seconds = bounds.estimate_least_seconds(each.scheme, "site", known, A100)
        assert seconds <= each.runs[0].step.seconds, each.values
        assert bounds.count_least_bytes(each.scheme, known) <= each.memory
    pace = known.runs[0].step.seconds
    assert "at least" in bounds.rule_out(pricer, {SITE: "tensor"}, "site", known, pace)
    pricer.machine = replace(A100, memory=4 * known.plan.num_parameters)
    assert "not fit" in bounds.rule_out(pricer, {SITE: "replicas"}, "site", known, pace)


def test_a_chosen_expert_drops_no_token(monkeypatch):
    monkeypatch.setattr(decisions, "STRATEGIES", ("zero(stage = 3)",))
    _, best, _ = plan(write("layers = 1; experts = 8", batch=2, sites=2))
    assert [clause.strategy for clause in best.scheme.parallelism] == [Expert()]


@pytest.mark.parametrize(
    ("data", "counts"),
    [("data text { batch = 24 }", [3, 6, 12, 24]), ("", [3, 6, 12, 24, 48])],
    ids=["batch", "no batch"],
)
def test_an_interleaved_pipeline_gets_multiples_of_its_stages(data, counts):
    options = list_options(
        f"model transformer {{ layers = 6 }}; mesh {{ site = 3 }}; {data}\nparallelism "
        "{ pipeline(schedule = interleaved, chunks = 2, microbatches = auto) "
        "over site }"
    )
    assert options[f"{SITE}.microbatches"][:5] == [str(count) for count in counts]
