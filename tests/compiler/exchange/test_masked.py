"""The integers of masked sums: exact, in any order, without a range or an overflow."""

import math

import jax
import numpy as np
import pytest

from diamond.compiler.exchange.centralization.masked import EXACT, sum_as_integers
from diamond.compiler.exchange.contract import ExchangeContext
from diamond.compiler.exchange.registry import make_mixer
from diamond.compiler.exchange.wire import mesh_wire
from diamond.compiler.plan import TensorSpec
from diamond.dsl.legality.finding import LegalityError
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    AllReduce,
    Axis,
    Call,
    Gradiveq,
    Int8,
    Local,
    NoCompression,
    PowerSgd,
    RandomK,
    Replicas,
    Scheme,
    Synchronous,
    Train,
)
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.reference.engine import ReferenceEngine
from diamond.runtime.tools.explanation.sections import explain_session
from tests.compiler.exchange.mixers import SHAPES, alike, mixed, mixer_for, sent
from tests.compiler.exchange.rounds import drawn
from tests.compiler.programs import checked, program_of
from tests.helpers.comparison import follow
from tests.helpers.conversion import Pair
from tests.helpers.islands import fp64 as fp64
from tests.helpers.schemes import task_of, tiny_batch

MASKED = AllReduce(masked=True)
SPEC = TensorSpec("w", (256,), "float32")
CODECS = pytest.mark.parametrize(
    "codec", [NoCompression(), Int8(block=4)], ids=["none", "int8"]
)


def average(codec, values):
    """Returns the mean over the first dim, of however many members."""

    def mean(member):
        wire = mesh_wire("site", len(values))
        mixer = make_mixer(MASKED, codec, ExchangeContext(wire, (SPEC,)))
        return mixer.mean([member], mixer.init([member]), 0)[0][0]

    return alike(np.asarray(jax.jit(jax.vmap(mean, axis_name="site"))(values)))


def test_fp32_needs_no_range_and_ignores_the_order_of_the_sites():
    [values] = drawn(4, rounds=1, shapes=SHAPES)
    values = [
        x * np.float32(scale) for x, scale in zip(values, (1e-9, 1, 1e12), strict=True)
    ]
    rounds = [values, [leaf[::-1] for leaf in values]]
    (first, second), _ = mixed(mixer_for(MASKED), rounds)
    for leaf, mean, again in zip(values, alike(first), alike(second), strict=True):
        np.testing.assert_array_equal(mean, again)
        exact = leaf.mean(0, np.float64)
        np.testing.assert_allclose(mean, exact, 1e-7, 1e-8 * abs(leaf).max())


@CODECS
def test_tiny_values_are_resolved_as_well_as_others(codec):
    values = np.random.default_rng(0).normal(size=(3, 256)).astype(np.float32)
    tiny, bound = np.float32(1e-22), 1e-7 if codec == NoCompression() else 0.03
    mean = average(codec, values * tiny) / tiny
    np.testing.assert_allclose(mean, values.mean(0, float), 10 * bound, bound)


@pytest.mark.parametrize("dtype", [np.int32, np.uint32])
def test_plain_integers_are_refused_since_a_link_would_misread_them(dtype):
    wire = sum_as_integers(mesh_wire("site", 2))
    with pytest.raises(TypeError, match="convert it to floats"):
        jax.vmap(wire.sum, axis_name="site")(np.full((2, 3), 2**30 - 1, dtype))


@pytest.mark.usefixtures("fp64")
def test_fp64_sums_of_the_most_sites_are_exact():
    rng = np.random.default_rng(0)
    values = rng.normal(size=(127, 500)) * 10.0 ** rng.integers(-20, 35, (127, 500))
    values[1] = -values[0]
    values[2:, :100] = rng.normal(size=(125, 100)) * 1e-18
    values[:, -1], values[:, -2] = 6e35, -6e35
    total = EXACT.decode(EXACT.encode(values).sum(0, dtype=np.int32), np.float64)
    np.testing.assert_allclose(total, [*map(math.fsum, values.T)], 3e-16)


@CODECS
@pytest.mark.fast_cases("16-int8")
@pytest.mark.parametrize("size", [2, 3, 16, 17, 127])
def test_sites_that_all_send_their_largest_value_do_not_overflow(codec, size):
    # Of these, many round away from zero at every site.
    row = np.repeat(np.linspace(0.5, 2, 64), 4) * np.tile([1, -1, 1, -1], 64)
    values = np.tile(row, (size, 1)).astype(np.float32)
    values[: size // 2] *= np.float32(1.07)
    bound = 1e-6 if codec == NoCompression() else 0.07
    np.testing.assert_allclose(average(codec, values), values.mean(0, float), bound)


@pytest.mark.usefixtures("fp64")
@CODECS
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_what_cannot_be_summed_is_flagged_and_not_rounded(codec, dtype):
    values = np.ones((3, 5 * 256), dtype)
    values[1, 0], values[:2, 256], values[:, 512] = np.nan, (np.inf, -np.inf), 3e38
    values[:, 1024:] = 0
    mean = average(codec, values)
    assert np.isnan(mean[[0, 256, 512]]).all()
    np.testing.assert_allclose(mean[768:], values[0, 768:], 0.01)


def test_only_sums_of_integers_cross():
    for codec, dtype, size in (
        (NoCompression(), "u32", 768),
        (Int8(block=256), "u8", 768),
    ):
        messages = sent(mixer_for(MASKED, codec), 4)
        assert messages == [("all-reduce", "s32", 18), ("all-reduce", dtype, size)]
    assert sent(mixer_for(MASKED, Int8()), 17)[1][1] == "u16"


@pytest.mark.fast_cases("fp64-int8")
@pytest.mark.parametrize(
    ("rule", "codec"),
    [
        pytest.param(Local(every=2), Int8(block=8), id="int8"),
        pytest.param(
            Synchronous(), Int8(feedback=False, exclude=("out/*",)), id="plain"
        ),
        pytest.param(Local(every=2, state="average"), NoCompression(), id="none"),
        pytest.param(Synchronous(), PowerSgd(rank=1), id="powersgd"),
        pytest.param(Synchronous(), RandomK(density=0.3), id="randomk"),
        pytest.param(Synchronous(), Gradiveq(slice=5, keep=2, every=3), id="gradiveq"),
    ],
)
@pytest.mark.parametrize("precision", ["fp64", "fp32"])
@pytest.mark.usefixtures("fp64")
def test_programs_follow_the_reference_and_are_certified(rule, codec, precision):
    block = Replicas("site", MASKED, rule, codec)
    train = Train(
        optimizer=Call("sgd", (("lr", 0.1), ("momentum", 0.5))),
        steps=6,
        precision=precision,
    )
    scheme = checked(
        Scheme("a", train=train, mesh=(Axis("site", 4),), replicas=(block,))
    )
    pair = Pair(program_of(scheme), ReferenceEngine(scheme, task_of(scheme)))
    follow(pair, tiny_batch, steps=6, tolerance=1e-10 if precision == "fp64" else 1e-4)
    pair.program.certify()


def test_batch_statistics_may_not_cross_at_every_step(tmp_path):
    text = """
        model convnet { norm = batchnorm }
        data digits { batch = 12 }
        mesh { site = 3 }
        replicas over site { centralization = allreduce(masked = true) }
    """
    with pytest.raises(LegalityError, match="sends each site's"):
        _ = open_session(load_text(text)[0], tmp_path).plan


def test_explain_says_what_is_masked_and_what_is_not(tmp_path):
    text = """
        model mlp { width = 4; layers = 1 }
        data digits { batch = 12; partition = even }
        mesh { site = 3 }
        replicas over site { centralization = allreduce(masked = true) }
    """
    report = explain_session(open_session(load_text(text)[0], tmp_path))
    assert "not masked: its numbers of rows" in report
    assert "the sums of its metrics (masked)" in report
    assert "optimizer state" not in report
