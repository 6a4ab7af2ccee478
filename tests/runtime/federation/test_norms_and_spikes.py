"""Rounds and stages log the norm and skip spikes as the mesh engine does."""

import json
from functools import partial

import numpy as np
import pytest

from diamond.compiler.step import spikes
from diamond.dsl.vocabulary import Policy
from diamond.runtime.core.training.metrics import iter_records
from diamond.runtime.federation.site.audit import summarize_audit
from diamond.runtime.inference.trained_run import read_run
from tests.helpers import islands, stages, studies
from tests.helpers.islands import fp64 as fp64
from tests.helpers.resuming import launch, run_on_mesh

pytestmark = [
    pytest.mark.usefixtures("fp64"),
    pytest.mark.filterwarnings("ignore:D063"),
]
LOCAL = "consistency = local(every = 5)"
DELAYED = "consistency = local(every = 5, delay = 2)"
SKIPS = "skip_spikes = 1"
NORM_LINE = "the norm of its gradients"


def write_replicas(folder, clauses, train=SKIPS, **more):
    settings = {"steps": 20, "data": "digits { batch = 6 }"} | more
    return studies.write_scheme(clauses, train=f"precision = fp64; {train}", **settings)


def write_stages(folder, clauses=None, train=SKIPS, **more):
    if clauses is not None:
        more |= {
            "mesh": "site = 2; stage = 2",
            "more": f"replicas over site {{ {clauses} }}",
        }
    return stages.write_scheme(folder, train=train, steps=20, batch=4, **more)


SCHEMES = {
    "replicas": partial(write_replicas, clauses=LOCAL),
    "three in step": partial(
        write_replicas, clauses="", sites=3, train=f"{SKIPS}; clip = 0.5"
    ),
    "sharded replicas": partial(
        write_replicas,
        clauses=DELAYED,
        data="digits { batch = 8 }",
        chips="parallelism { zero(stage = 3) over chip }",
    ),
    "stages": partial(
        write_stages,
        layers=3,
        mesh="stage = 3",
        model="tied = true",
        optimizer="adam(lr = 0.1)",
    ),
    "sharded stages": partial(
        write_stages,
        mesh="stage = 2; chip = 2",
        inner="zero(stage = 3) over chip",
        train=f"{SKIPS}; clip = 0.5",
    ),
    "teams": partial(write_stages, clauses=DELAYED),
    "corrected teams": partial(
        write_stages,
        clauses="consistency = local(every = 5, correction = proximal(mu = 0.5))",
        train="",
    ),
}


@pytest.fixture(autouse=True)
def _judge_after_four_steps(monkeypatch):
    """With `skip_spikes = 1`, ordinary batches then give a few spikes."""
    monkeypatch.setattr(spikes, "WINDOW", 8)


def read_log(run_dir):
    records = iter_records(run_dir / "metrics.jsonl", ["loss"])
    keys = "step", "loss", "grad_norm", "skipped_steps"
    return [{key: x[key] for key in keys if key in x} for x in records]


def assert_like_mesh(text, root, run_dir):
    run_on_mesh(text, root)
    expected = read_log(root / "mesh")
    assert len(expected) == 2 and all(x["grad_norm"] for x in expected)
    assert any(x.get("skipped_steps") for x in expected) == (SKIPS in text)
    assert read_log(run_dir) == [pytest.approx(x, 0, islands.BOUND) for x in expected]
    found = read_run(run_dir).tensors
    for name, tensor in read_run(root / "mesh").tensors.items():
        np.testing.assert_allclose(found[name], tensor, 0, islands.BOUND)


@pytest.mark.parametrize(
    "name",
    [pytest.param(x, marks=[pytest.mark.slow] * (x != "replicas")) for x in SCHEMES],
)
def test_a_launched_run_equals_the_mesh(name, tmp_path):
    text = SCHEMES[name](tmp_path)
    launch(text, tmp_path / "run")
    assert_like_mesh(text, tmp_path, tmp_path / "run")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "num_sites"), [("replicas", 2), ("teams", 4)])
def test_a_served_run_equals_the_mesh(name, num_sites, tmp_path, monkeypatch):
    study = studies.Consortium(
        tmp_path, SCHEMES[name](tmp_path), monkeypatch, num_sites
    )
    SCHEMES[name](tmp_path / "site0")
    profiled = study.start(partial(study.join, 1, profiles=True))
    others = study.start_sites(sites={*range(num_sites)} - {1})
    study.serve(num_hosts=num_sites)
    assert all(x.result(studies.PATIENCE) for x in (profiled, *others))
    assert_like_mesh(study.text, tmp_path, study.run_dir)
    assert study.coordinator.count("spike")
    assert all(NORM_LINE in x and "it has skipped" in x for x in study.shown)
    assert study.sites[1].count("traced steps 2 to 6") == 1
    assert [*(study.site_dir(1) / "profile").rglob("*.xplane.pb")]


def list_sent_metrics(study):
    events = map(json.loads, (study.run_dir / "events.jsonl").read_text().splitlines())
    return [[*x] for x in [e for e in events if e["event"] == "met"][-1]["norms"]]


@pytest.mark.slow
def test_one_sites_policy_withholds_the_norm(tmp_path, monkeypatch):
    study = studies.Consortium(
        tmp_path, studies.write_scheme(LOCAL, steps=10), monkeypatch
    )
    futures = study.start_sites(sites=[0]) + study.start_sites(Policy(), [1])
    study.serve()
    assert all(x.result(studies.PATIENCE) for x in futures)
    assert list_sent_metrics(study) == [["squared_grad_norm"], []]
    assert [[*x] for x in read_log(study.run_dir)] == [["step", "loss"]]
    agreed = [summarize_audit(study.site_dir(x))["agreed"] for x in (0, 1)]
    assert [NORM_LINE in x["text"] for [x] in agreed] == [True, False]

    # Without its policy, the site still sends only what it has agreed to.
    study.text = study.text.replace("steps = 10", "steps = 20")
    study.train_again()
    assert list_sent_metrics(study) == [["squared_grad_norm"], []]
