"""`explain` begins with the whole run, on the engine that suits the scheme."""

import functools
import json
import math
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from pytest import approx

from diamond.compiler.cost.money import RunCost
from diamond.compiler.cost.step_time import StepTime
from diamond.compiler.plan.transports import FRAME_RATIO
from diamond.compiler.step.offload.sections import Sections
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.assembly.estimates.calibration import find_machine
from diamond.runtime.assembly.estimates.stages import report_stages
from diamond.runtime.assembly.estimates.whole_run import DataSizes, price_whole_run
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base import targets
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.site.dry_run import _plan_alone
from diamond.runtime.federation.spec.run_spec import count_bytes
from diamond.runtime.federation.stages.saved_arrays import SavedArrays
from diamond.runtime.tools.explanation import explanation

REPLICAS = """
model mlp { width = 8; layers = 1 }; data digits { batch = 6 }; mesh { site = 3 }
train { steps = 20; evaluate = 2 }; replicas over site { consistency = %s }
hardware { device = l4; link site = [4 B/s, 1 B/s, 2 B/s], down = 8 B/s; %s }
"""
STAGES = """
model transformer { layers = 3; width = 32; heads = 2; context = 32; tied = false }
data text { batch = 15 }; mesh { site = 3 }
train { steps = 100; evaluate = 30; optimizer = adamw(lr = 1e-3) }
parallelism { pipeline(microbatches = 5) over site }; hardware { device = l4; %s }
"""
THIN = "link site = [1 kB/s, 1 GB/s, 1 GB/s], down = 1 GB/s"


@pytest.mark.parametrize(
    ("rule", "link", "num_means", "seconds_per_byte"),
    [
        ("local(every = 5)", "", 0, 0),
        ("local(every = 7)", "", 1, 1 + 1 / 8),  # The run ends within a round.
        ("local(every = 7, delay = 1)", "link coordinator = 1 B/s", 3, 3 + 3),
    ],
)
def test_replicas_that_differ_send_their_models_to_be_evaluated(
    rule, link, num_means, seconds_per_byte
):
    session = open_session(load_text(REPLICAS % (rule, link))[0], Path(), engine=None)
    run = RunCost("actors", False, StepTime(5, 0, {}, {}, {}), 1, 100, 200)
    whole = price_whole_run(session.scheme, session.plan, run, DataSizes(9, 0, True))
    model = FRAME_RATIO * 4 * 610
    means = num_means * model * seconds_per_byte
    last = model * seconds_per_byte
    parts = {"steps": 100, "evaluations": means - last, "end": last + model}
    assert whole.parts == approx(parts)
    assert whole.to_the_loss.money == approx(2 * (100 + means - last))
    assert whole.run.money == approx(2 * (100 + means + model))
    assert whole.start_seconds == approx(model / 2 / 8)
    carried = whole.coordinator
    assert carried["received_bytes"] - carried["sent_bytes"] == approx(model)


@functools.cache
def trace(text=STAGES):
    scheme, _ = load_text(text % THIN)
    return report_stages(find_hosted_pipeline(scheme), Path(), find_machine(scheme))


def answer(links, **data):
    scheme, _ = load_text(STAGES % links)
    hosted = find_hosted_pipeline(replace(scheme, data=replace(scheme.data, **data)))
    return replace(trace(), hosted=hosted, data=DataSizes(100)).estimate


def test_without_a_compiler_the_advice_counts_the_devices_of_all_stages(monkeypatch):
    monkeypatch.setitem(targets._COMPILERS, "gpu", ("cuda-compiler", ["absent"]))
    with pytest.raises(SetupError, match=r"--devices 3$"):
        report_stages(trace().hosted, Path(), None, compiles=True)


def test_the_slowest_link_times_the_evaluations_and_the_end_of_stages():
    sizes = [FRAME_RATIO * 4 * x.plan.num_parameters for x in trace().stages]
    thin = answer(THIN, held_out=0.3)
    assert thin.pace == "the upload of site 0"
    parts = thin.runs[0].parts
    # There are four evaluations, and their last microbatch of 3 rows is padded.
    crossing = 4 * 102 * FRAME_RATIO * 32 * 32 * 4
    assert parts["evaluations"] == approx(crossing / 1e3, rel=1e-3)
    assert parts["end"] == approx(sizes[0] / 1e3, rel=1e-3)
    assert parts["copies"] == approx(0.02 * parts["steps"], rel=0.05)
    shared = answer("link site = 1 GB/s; link coordinator = 1 GB/s, down = 1 kB/s")
    assert shared.pace == "the download of the coordinator"
    assert shared.runs[0].parts["end"] == approx(sum(sizes) / 1e3, rel=1e-3)
    assert answer("link site = 1 GB/s, 1 s").pace == "latency"
    assert answer("").pace.startswith("the device of stage")


def test_the_end_of_a_tuning_includes_the_adapters_for_every_site():
    text = STAGES.replace("steps = 100", "steps = 100; adapt = lora(rank = 2)")
    links = "link site = 1 GB/s; link coordinator = 1 kB/s, down = 1 GB/s"
    hosted = find_hosted_pipeline(load_text(text % links)[0])
    report = replace(trace(text), hosted=hosted, data=DataSizes(100))
    tensors = [x for stage in report.stages for x in stage.plan.tensors]
    size = FRAME_RATIO * sum(x.nbytes for x in tensors if "adapter" in x.path)
    assert report.estimate.runs[0].parts["end"] == approx(3 * size / 1e3, rel=1e-3)


def answer_at_pace(seconds, hardware="", checkpoint=None):
    scheme, _ = load_text(STAGES % hardware)
    scheme = replace(scheme, train=replace(scheme.train, checkpoint=checkpoint))
    time = trace().time._replace(step=StepTime(seconds, seconds, {}, {}, {}))
    timing = "diamond.runtime.assembly.estimates.run.estimate_pipeline_time"
    # Long evaluations would give the copies time beyond that of the steps.
    data = trace().data._replace(num_held_out=3)
    with mock.patch(timing, return_value=time):
        return replace(trace(), hosted=find_hosted_pipeline(scheme), data=data).estimate


@pytest.mark.parametrize(
    ("step", "checkpoint", "at_risk"),
    [(25, None, 75), (25, 50, 75), (25, 2, 50), (200, None, 200)],
)
def test_interrupted_stages_return_to_their_last_timed_save(step, checkpoint, at_risk):
    hardware = "interruptions = hosts(every = 3000 s, absence = 100 s)"
    result = answer_at_pace(step, hardware, checkpoint)
    # One of the three hosts fails every 1,000 seconds.
    seconds = 100 * step / at_risk * math.expm1(at_risk / 1000) * (1000 + 100)
    assert result.runs[0].parts["steps"] == approx(seconds)
    assert "destroy no disk" in result.describe()


def test_a_write_holds_up_only_steps_that_are_too_short_to_hide_it():
    state = 12 * max(x.plan.num_parameters for x in trace().stages)
    short, long = (answer_at_pace(x, checkpoint=1).runs[0].parts for x in (1e-9, 100))
    assert short["checkpoints"] == approx(100 * state / 500e6, rel=1e-3)
    # Four checkpoints come before an evaluation.
    assert long["checkpoints"] == approx(4 * state / 500e6 + 96 * state / 2e9, rel=1e-3)


def test_the_traffic_of_copies_is_stated_with_the_option_that_limits_it():
    # Each step but the last is copied, with the two moments of AdamW.
    size = 99 * FRAME_RATIO * 12 * sum(x.plan.num_parameters for x in trace().stages)
    assert (
        f"{format_bytes(size)} as copies, one every 5 min without `serve --copy-every`"
    ) in answer_at_pace(300).describe()
    # This run ends before its first checkpoint.
    assert "--copy-every" not in answer_at_pace(0.1).describe()
    assert "no copy of the stages" in answer_at_pace(1, THIN, checkpoint=1).describe()


TEAMS = STAGES.replace("batch = 15", "batch = 30").replace(
    "mesh {", "replicas over home { consistency = local(every = 9) }; mesh { home = 2;"
)


@pytest.mark.parametrize(
    ("setting", "uploads", "downloads"),
    [
        ("", [600, 0, 0, 0, 0, 0], [0, 300, 300, 300, 300, 300]),
        ("redundancy = quorum(members = 1)", [300, 0, 0] * 2, [0, 300, 300] * 2),
    ],
    ids=["one_reader", "quorum"],
)
def test_each_site_with_data_uploads_its_share_of_a_batch(setting, uploads, downloads):
    text = TEAMS.replace("every = 9)", f"every = 9); {setting}")
    scheme, _ = load_text(text % "link site = 1 B/s")
    report = replace(trace(), hosted=find_hosted_pipeline(scheme))
    empty, full = (replace(report, data=DataSizes(0, size)) for size in (0, 600))
    before, after = (x.estimate.runs[0].links for x in (empty, full))
    for way, expected in ("upload", uploads), ("download", downloads):
        names = [f"the {way} of site {site}" for site in range(6)]
        assert [after[x] - before[x] for x in names] == approx(expected)
    assert f"uploads the batch, about {uploads[0]} B a step" in full.describe()


@pytest.mark.slow
@pytest.mark.parametrize("text", [STAGES, TEAMS], ids=["alone", "teams"])
def test_the_price_has_the_examples_and_the_copies_of_a_served_run(text):
    report = trace(text)
    [whole] = report.estimate.runs
    study = _plan_alone(report.hosted, 0, print, None)
    assert report.data.num_held_out == study.description["evaluated"]
    copies = [count_bytes([*SavedArrays(study, x).trained.values()]) for x in range(3)]
    assert whole.site_disk_bytes[:3] == approx([4 * x for x in copies], rel=0.01)


def test_stages_on_thin_links_come_first_and_without_the_mesh(
    call, tmp_path, monkeypatch
):
    (file := tmp_path / "a.diamond").write_text(STAGES % THIN)
    monkeypatch.delattr(explanation, "estimate_session")
    monkeypatch.setattr(explanation, "report_stages", lambda *_, **__: trace())
    text = call("explain", file)[1]
    assert "with a host for each stage (`serve --hosts 3`)" in text.splitlines()[1]
    assert text.splitlines()[1].endswith("; for `run`, add `--engine mesh`")
    assert "to its neighbours, via the coordinator" in " ".join(text.split())
    assert "site 0 f" in text and "the whole run" in text
    assert "collecting the final model" in text and "the stages under" not in text
    assert "the stages under" in call("explain", file, "--show=serving")[1]
    report = json.loads(call("explain", file, "--engine=actors", "--format=json")[1])
    assert report.keys() == {"hosted_stages", "whole_run"}
    whole = report["whole_run"]
    assert whole["seconds"] == approx(sum(whole["parts"].values()))


def test_replicas_get_the_engine_of_run_unless_they_describe_sites(call, tmp_path):
    def begin(text, *options):
        (file := tmp_path / "a.diamond").write_text(text)
        _, out, err = call("explain", file, *options)
        return out or err

    thin, hint = REPLICAS % ("local(every = 5)", ""), "which `--engine actors`"
    on_mesh = begin(thin)
    assert "on the mesh engine" in on_mesh and hint in on_mesh
    assert "bound by the link of `site`" in on_mesh
    assert hint not in begin(thin.replace("B/s", "TB/s"))
    listed = thin.replace("device = l4", "device = [l4, l4, l4]")
    for served in begin(thin, "--engine=actors"), begin(listed):
        assert "with a replica at each site (`serve`)" in served and hint not in served
        assert "bound by the upload of site 1" in served and "fits on l4" in served
    assert json.loads(begin(thin, "--format=json"))["whole_run"]["engine"] == "actors"
    alone = "model mlp { }; data digits { }; hardware { device = l4 }"
    assert "bound by computing" in begin(alone)
    assert "priced only for replicas" in begin(alone, "--engine=actors")


@pytest.mark.parametrize(
    ("clauses", "unsaid"),
    [
        ("local(every = 5, buffer = 2)", "`serve`"),
        ("synchronous; centralization = gossip; compression = topk", "`serve`"),
        ("stale_synchronous; centralization = gossip", "--engine actors"),
    ],
)
def test_no_estimate_is_for_a_command_that_refuses(clauses, unsaid, call, tmp_path):
    (file := tmp_path / "a.diamond").write_text(REPLICAS % (clauses, ""))
    _, out, _ = call("explain", file, "--show=time")
    assert "the whole run" in out and unsaid not in out


def test_a_served_replica_needs_room_for_its_exchange(call, tmp_path):
    # The weights take 1 GiB, so that an L4 has room for 20 copies.
    text = REPLICAS % ("local(every = 5, delay = 2, outer = nesterov)", "")
    text = text.replace("width = 8; layers = 1", "width = 16384; layers = 2")
    text = text.replace("evaluate = 2", "optimizer = adamw(lr = 1e-3)")
    (file := tmp_path / "a.diamond").write_text(text)
    assert "  does not fit on l4" in call("explain", file, "--engine=actors")[1]
    assert "  fits on l4" in call("explain", file)[1]
    peaks = json.loads(call("explain", file, "--format=json")[1])["peak_memory"]
    assert peaks["estimated"]["bytes"]["exchanging"] > 21 * 2**30


@pytest.mark.slow
def test_stages_state_what_they_offload(call, tmp_path):
    text = STAGES.replace("evaluate = 30", "offload = optimizer") % THIN
    (file := tmp_path / "a.diamond").write_text(text)
    report = json.loads(call("explain", file, "--engine=actors", "--format=json")[1])
    size = max(8 * row["parameters"] for row in report["hosted_stages"]["stages"])
    assert f"up to {format_bytes(size)} of optimizer state" in call("explain", file)[1]


def test_the_stages_share_their_traces_of_the_model(monkeypatch):
    calls, run = [], Sections._run_marked
    monkeypatch.setattr(Sections, "_run_marked", lambda *x: calls.append(1) or run(*x))
    trace.cache_clear()
    trace()
    # The cut takes five traces. All stages then share one of the loss, and one of the
    # metrics. With traces of their own, they would take at least six.
    assert len(calls) < 5 + 6
