"""`plan --measure`: the small copy of a scheme, and the penalties measured on it."""

import math
from pathlib import Path

import pytest

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Axis
from diamond.runtime.failures import InvalidSchemeError, RunError
from diamond.runtime.tools.autoconfig import trial
from diamond.runtime.tools.autoconfig.priors import EXACT, estimate_penalty
from diamond.runtime.tools.autoconfig.step_ratio import choose_goal
from diamond.runtime.tools.autoconfig.trial import measure_penalties, shrink_scheme

LARGE = """
model transformer { layers = 32; width = 4096; heads = 32; kv_heads = 8 }
data text { batch = 1536; files = "a.txt"; tokenizer = "tokenizer.json" }
train {
  optimizer = adamw(lr = warmup_cosine(peak = 2e-5, warmup = 2000), weight_decay = 0.1)
  steps = 100k; precision = bf16; accumulate = 2
}
mesh { site = 12; host = 2; chip = 8 }
parallelism { zero over chip }
replicas over site { include sparse_overlap }
replicas over host { }
"""
TINY = """
model mlp { layers = 0 }
data digits { batch = 32 }
train { optimizer = sgd(lr = 0.2); steps = 24 }
mesh { site = 2 }
replicas over site { }
"""


def load(text, *overrides):
    return load_text(text, overrides=overrides)[0]


def test_a_copy_keeps_the_lossy_exchanges_of_a_large_scheme():
    scheme = load(LARGE)
    copy = shrink_scheme(scheme, 100)
    assert (copy.mesh, copy.replicas) == ((Axis("site", 8),), scheme.replicas[:1])
    assert (copy.model.width, copy.data.batch, copy.data.files) == (32, 32, "a.txt")
    arguments = dict(copy.train.optimizer.arguments)
    rate = dict(arguments["learning_rate"].arguments)["peak_value"]
    assert rate == pytest.approx(2e-5 * 4096 / 32, rel=0.01)
    assert arguments["weight_decay"] == 0.1


def test_a_copy_has_one_bottleneck_that_is_as_narrow():
    scheme = load(LARGE, "model.boundary=bottleneck(width = 512, every = 8)")
    model = shrink_scheme(scheme, 100).model
    assert (model.layers, model.boundary.every) == (2, 1)
    assert model.boundary.width / model.width == 512 / scheme.model.width


def test_a_partition_keeps_all_its_sites():
    scheme = load(
        TINY,
        "mesh.site=16",
        "data.partition=dirichlet",
        "replicas.site.compression=int8",
    )
    assert shrink_scheme(scheme, 100).mesh == scheme.mesh


def test_penalties_are_measured_in_steps():
    rules = (
        "synchronous",
        # With plain SGD this is synchronous training, and the next takes half steps.
        "local(every = 1)",
        "local(every = 1, outer = nesterov(lr = 0.5, momentum = 0))",
        "local(every = 1, outer = nesterov(lr = 0.01, momentum = 0))",
    )
    schemes = [load(TINY, f"replicas.site.consistency={rule}") for rule in rules]
    notes = []
    exact, same, half, stuck = measure_penalties(
        schemes, Path(), seeds=2, note=notes.append
    )
    assert (exact, stuck) == (EXACT, None)
    assert 0.95 < same.low < 1 < same.factor < 1.02
    # Less than twice: the warm-up takes as long at either rate.
    assert 1.6 < half.low < half.factor < half.high < 2
    assert sum("does not reach" in note for note in notes) == 1


def test_a_copy_that_does_not_learn_is_an_error():
    scheme = load(TINY, "train.optimizer.lr=1e-7", "replicas.site.compression=int8")
    with pytest.raises(RunError, match="too little to compare"):
        measure_penalties([scheme], Path(), seeds=1)


def test_a_model_that_stays_large_is_refused(monkeypatch):
    monkeypatch.setattr(trial, "MAX_PARAMETERS", 100)
    scheme = load(TINY, "replicas.site.compression=int8")
    with pytest.raises(InvalidSchemeError, match="smaller than 650"):
        measure_penalties([scheme], Path(), seeds=1)


def test_a_rank_that_suits_the_narrow_copy_costs_more_at_the_full_width(monkeypatch):
    text = """
    model transformer { }; data text { }; mesh { site = 2 }
    replicas over site { compression = powersgd(rank = 4) }
    """
    monkeypatch.setattr(trial, "_count_parameters", lambda *_: 1)
    monkeypatch.setattr(trial, "find_goal", lambda *_: (144, 2.0))
    monkeypatch.setattr(trial, "measure_ratio", lambda *_: 1.1)
    schemes = [load(text, f"model.width={width}") for width in (32, 128)]
    narrow, wide = (measure_penalties([x], Path(), seeds=1)[0].factor for x in schemes)
    growth = estimate_penalty(schemes[1]).factor / estimate_penalty(schemes[0]).factor
    assert narrow == pytest.approx(1.1) and 2 < wide == pytest.approx(1.1 * growth)


def test_parties_are_refused_by_name():
    scheme = load(
        'model mlp {}\ndata table { files = "p{party}.csv"; key = id; target = y }\n'
        "mesh { site = 2; party = 2 }\nreplicas over site { compression = int8 }\n"
        "parallelism { features over party }"
    )
    with pytest.raises(InvalidSchemeError, match="`key` is not built yet"):
        shrink_scheme(scheme, 10)


def test_the_goal_lies_before_overfitting_or_divergence():
    falling = [(10, 3.0), (20, 2.0), (30, 1.5)]
    assert choose_goal([*falling, (40, 1.6), (50, math.nan)]) == (30, 1.5)
    assert choose_goal([(10, math.nan)]) is None
