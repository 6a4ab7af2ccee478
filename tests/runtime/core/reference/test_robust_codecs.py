"""Each pair of a robust mean and a codec learns the digits, or is refused.

The runs use the reference engine, which compiles the model once for all of them. Other
tests hold the compiled exchanges to that engine.
"""

import functools
import itertools
from pathlib import Path

import jax
import pytest

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.load import load_stored
from diamond.dsl.vocabulary.centralization import ROBUST_MEANS
from diamond.dsl.vocabulary.registry import COMPRESSION
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.reference import ReferenceEngine
from tests.dsl.diagnosing import diagnose

pytestmark = pytest.mark.slow
STEPS, MARGIN = 100, 0.03
LOCAL = "local(every = 5)"
CODECS = [
    *(row.name for row in COMPRESSION),
    "cast(to = fp8_e4m3, feedback = true)",
    "cast(to = fp8_e5m2)",
    # The model's largest tensor has 8192 values.
    "int8(block = 8192, feedback = false)",
    "int4(block = 8192, feedback = false)",
    "qsgd(bits = 8, bucket = 8192)",
    "qsgd(bits = 2)",
    # These are the largest buckets for a median of seven, a median of four, and a
    # trimmed mean of seven.
    "qsgd(bucket = 66)",
    "qsgd(bits = 2, bucket = 4)",
    "qsgd(bits = 2, bucket = 12)",
    "sign(feedback = false)",
    "topk(density = 0.1 %)",
    "topk(feedback = false)",
    "int8 for 10 steps, then qsgd(bits = 2)",
    "auto",
]
SETTINGS = list(itertools.product(CODECS, ["synchronous", LOCAL], [7, 4]))


def write(reduce, codec, rule, sites):
    return f"""model mlp {{ width = 128; layers = 1 }}
data digits {{ batch = 84 }}
train {{ optimizer = sgd(lr = 0.2); steps = {STEPS} }}
mesh {{ site = {sites} }}
replicas over site {{
  centralization = allreduce(reduce = {reduce})
  consistency = {rule}
  compression = {codec}
}}
"""


@functools.cache
def open_digits():
    scheme = load_stored(write("mean", "none", LOCAL, 4))
    session = open_session(scheme, Path(), engine=None)
    batches = [session.data.batch_at(step) for step in range(STEPS)]
    return session.task, batches, session.data.held_out()


@functools.cache
def train(text):
    task, batches, held_out = open_digits()
    engine = ReferenceEngine(load_stored(text), task)
    state = engine.init(jax.random.key(0))
    for batch in batches:
        state, _ = engine.step(state, batch)
    return engine.evaluate(state, held_out)["accuracy"]


def measure_shortfall(reduce, *settings):
    """Returns the accuracy that `reduce` loses against `mean` with the same codec."""
    plain, robust = (train(write(each, *settings)) for each in ("mean", reduce))
    print(f"{reduce} {settings}: {robust:.1%}, and {plain:.1%} under mean")
    return plain - robust


@pytest.mark.sweep(count=len(SETTINGS))
def test_a_pair_learns_or_is_refused(deal):
    [(codec, rule, sites)] = deal(SETTINGS)
    print(f"{codec} under {rule}, with {sites} sites")
    shortfalls = {}
    for reduce in ROBUST_MEANS:
        _, found = diagnose(Source("a.diamond", write(reduce, codec, rule, sites)))
        if errors := [each for each in found if each.severity == "error"]:
            name = codec.split("then ")[-1].split("(")[0]
            assert any(f"`{name}" in x.message and x.help for x in errors), errors
        else:
            shortfalls[reduce] = measure_shortfall(reduce, codec, rule, sites)
    assert all(x <= MARGIN for x in shortfalls.values()), shortfalls


@pytest.mark.parametrize(
    ("reduce", "codec"),
    [("median", "qsgd(bits = 2)"), ("trimmed", "qsgd(bits = 2)"), ("median", "qsgd")],
)
def test_a_refused_pair_would_fall_short(reduce, codec):
    assert measure_shortfall(reduce, codec, "synchronous", 7) > MARGIN


def test_a_sparse_codec_within_a_site_deserves_its_warning():
    inner = "replicas over host { compression = topk }"
    plain, median, clipped = (
        train(write(reduce, "none", "synchronous", "3; host = 2") + inner)
        for reduce in ("mean", "median", "clipped")
    )
    print(f"mean {plain:.1%}, median {median:.1%}, clipped {clipped:.1%}")
    assert median < plain - MARGIN <= clipped
