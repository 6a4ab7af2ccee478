"""A large run gets a published penalty or none, and never that of a tiny model."""

import math
import statistics
from pathlib import Path

import pytest

from diamond.dsl.load import load_text
from diamond.runtime.tools.autoconfig.priors import EXACT, estimate_penalty
from diamond.runtime.tools.autoconfig.published import (
    look_up,
    read_results,
    scale_penalty,
)

TASK = """
model transformer { }; data text { batch = 6720 }
train { optimizer = adamw(lr = 4e-4); steps = 60_000 }
mesh { site = 8 }
"""
RULE = "replicas.site.consistency"


def estimate(clauses, *overrides, size=550e6):
    text = f"{TASK}replicas over site {{ {clauses} }}"
    scheme, _ = load_text(text, overrides=overrides)
    return scale_penalty(estimate_penalty(scheme), scheme, size)


def test_diloco_at_eight_sites_needs_about_half_more_steps():
    usual = estimate("include diloco", f"{RULE}.every=30")
    # Charles et al. have the losses 2.698 and 2.653 here.
    assert usual.factor == pytest.approx((2.698 / 2.653) ** (2 / 0.0953), rel=0.03)
    assert usual.is_known and "2503.09799" in usual.basis
    rare = estimate("include diloco")
    assert usual.factor <= rare.factor < 2 and rare.caution > usual.caution == 1
    sparse = estimate("include sparseloco")
    assert 1 < sparse.factor < usual.factor and "second-hand" in sparse.basis
    assert estimate("include streaming_diloco", "mesh.site=3").is_known


@pytest.mark.parametrize(
    ("preset", "change"),
    [
        ("diloco", "mesh.site=64"),
        ("diloco", "train.steps=5000"),
        ("diloco", "train.adapt=lora"),
        ("diloco", "train.optimizer=sgd(lr = 0.1)"),
        ("diloco", f"{RULE}.every=2"),
        ("diloco", f"{RULE}.delay=400"),
        ("diloco", f"{RULE}.outer=average"),
        ("diloco", "replicas.site.compression=topk"),
        ("sparseloco", "replicas.site.compression.bits=1"),
        ("sparseloco", "replicas.site.compression.density=0.1 %"),
        ("sparse_overlap", "mesh.site=7"),
    ],
)
def test_a_run_like_no_published_one_keeps_its_length(preset, change):
    penalty = estimate(f"include {preset}", change)
    assert (penalty.factor, penalty.is_known) == (1, False)
    assert penalty.caution > 1.1 and "not known" in penalty.basis


def test_the_trials_hold_only_for_a_small_and_short_run():
    clauses, short = "consistency = local(every = 8)", "train.steps=600"
    assert estimate(clauses, short, size=1e6).factor > 1.3
    assert estimate(clauses, short).factor == estimate(clauses, size=1e6).factor == 1
    assert estimate("") == EXACT


@pytest.mark.parametrize("size", [550e6, 10e9, 400e9])
@pytest.mark.parametrize("preset", ["diloco", "sparseloco"])
def test_a_much_longer_period_ranks_as_dearer(preset, size):
    penalties = (
        estimate(f"include {preset}", f"{RULE}.every={every}", size=size)
        for every in (30, 200, 1400)
    )
    short, middle, long = (x.factor * x.caution for x in penalties)
    assert short < middle < long


def test_a_bottleneck_is_not_said_to_be_free():
    penalty = estimate("", "model.boundary=bottleneck(width = 2)")
    assert not penalty.is_known and "bottleneck" in penalty.basis


def test_the_other_papers_predict_each_one():
    errors = []
    for own in (x for x in read_results() if x.setup.density == 1):
        others = [x for x in read_results() if x.source != own.source]
        if (penalty := look_up(own.setup, others)).is_known:
            errors.append(math.exp(abs(math.log(penalty.factor) - own.excess)))
    median = statistics.median(errors)
    assert median < 1.15
    page = " ".join(Path("benchmarks/planning/README.md").read_text().split())
    assert f"{len(errors)} runs of DiLoCo" in page
    assert f"{median:.2f} in the median, and {max(errors):.2f} at worst" in page
