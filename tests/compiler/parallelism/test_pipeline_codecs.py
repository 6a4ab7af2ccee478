"""A pipeline's codecs: what they keep of a message, and that both engines agree."""

import dataclasses
import functools
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diamond
from diamond.compiler.parallelism.stages.messages import decode_message, encode_message
from diamond.compiler.parallelism.stages.rotated import LEVELS
from diamond.dsl.syntax.printer import format_term
from diamond.dsl.vocabulary import (
    Bottleneck,
    Cast,
    CrossEntropy,
    Int8,
    Local,
    Lora,
    Pipeline,
    Rotated,
    Sequence,
    Tensor,
    Zero,
)
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.reference.pipeline import _compute_loss, round_trip
from tests.helpers.experts import EXPERT
from tests.helpers.modules import Ladder, numbers_at, staged_scheme
from tests.helpers.pipelines import MODEL, piped, piped_program
from tests.helpers.shards import tokens_at

slow = pytest.mark.slow
CODECS = [Rotated(), Int8(block=5), Cast(), Cast("fp16"), Cast("fp8_e4m3")]
SMALL = dataclasses.replace(MODEL, layers=2)


@functools.partial(jax.jit, static_argnums=(0, 2))
def send(codec, x, is_gradient=False):
    message = encode_message(codec, x, is_gradient=is_gradient)
    return decode_message(codec, message, x, is_gradient=is_gradient)


def count_bytes(codec, shape, is_gradient):
    encode = functools.partial(encode_message, codec, is_gradient=is_gradient)
    return jax.eval_shape(encode, jax.ShapeDtypeStruct(shape, jnp.bfloat16)).size


def make_packed_row(width=48, num_padded=0):
    """Returns 96 tokens, of which every 24th is huge, and then huge padding."""
    rng = np.random.default_rng(0)
    means, spreads = rng.normal(0, 4, width), np.exp(rng.normal(0, 0.5, width))
    x = means + spreads * rng.normal(size=(96, width))
    x[::24, 0] += 20_000
    padding = rng.normal(0, 30, width) + 18_000 * (np.arange(width) == 0)
    return np.concatenate([x, np.tile(padding, (num_padded, 1))]), spreads


@pytest.mark.parametrize(
    "codec", CODECS + [Rotated(b) for b in (2, 3, 7, 8)], ids=format_term
)
@pytest.mark.parametrize("width", [12, 1, 7, 576])
@pytest.mark.fast_cases("12-rotated")
def test_a_message_decodes_as_in_the_reference(codec, width):
    x = make_packed_row(width, num_padded=9)[0].reshape(3, 35, width)
    x[1, 5] = 0
    with jax.enable_x64(True):
        for values, is_gradient in ((x, False), (1e-9 * x, True)):
            expected = round_trip(codec, values, is_gradient=is_gradient)
            assert not np.array_equal(expected, values)
            errors = np.abs(send(codec, values, is_gradient) - expected)
            scales = np.abs(values).max(-1, keepdims=True) + np.abs(values).mean()
            assert np.all(errors <= 1e-12 * scales)


@pytest.mark.parametrize("num_padded", [0, pytest.param(2000, marks=slow)])
def test_neither_huge_tokens_nor_padding_drown_the_others(num_padded):
    x, spreads = make_packed_row(num_padded=num_padded)
    errors = np.asarray(send(Rotated(bits=4), x.astype(np.float32)) - x)[:96]
    ordinary = np.delete(errors, np.s_[::24], axis=0)
    assert np.mean(ordinary**2) < 1.2 * LEVELS[4][1] * np.mean(spreads**2)
    assert np.linalg.norm(errors[::24], axis=1).max() < 0.01 * 20_000


def test_padding_with_zeros_does_not_make_ordinary_tokens_look_huge():
    x, spreads = make_packed_row()
    # Each of four rows has one huge token, 23 ordinary ones, and then zeros.
    rows = np.pad(x.reshape(4, 24, -1), ((0, 0), (0, 8), (0, 0))).astype(np.float32)
    reference = round_trip(Rotated(bits=4), rows, is_gradient=False)
    for decoded in (send(Rotated(bits=4), rows), reference):
        errors = np.asarray(decoded - rows)[:, 1:24]
        assert np.mean(errors**2) < 2 * LEVELS[4][1] * np.mean(spreads**2)


@slow
@pytest.mark.parametrize("bits", LEVELS)
def test_normal_gradients_arrive_unshrunk_and_with_the_stated_error(bits):
    x = np.random.default_rng(0).normal(size=(2000, 256)).astype(np.float32)
    decoded, error = np.asarray(send(Rotated(bits), x, True)), LEVELS[bits][1]
    assert np.mean(decoded * x) / np.mean(x * x) == pytest.approx(1, abs=0.003)
    assert np.mean((decoded - x) ** 2) == pytest.approx(error / (1 - error), rel=0.12)


@pytest.mark.parametrize("codec", CODECS, ids=format_term)
@pytest.mark.parametrize("is_gradient", [False, True])
@pytest.mark.fast_cases("False-rotated")
def test_zeros_stay_zeros_and_divergence_stays_visible(codec, is_gradient):
    x = make_packed_row()[0].astype(np.float32)
    assert not np.any(send(codec, 0 * x, is_gradient))
    if is_gradient:
        x[50:] = 0
        assert not np.any(send(codec, x, True)[50:])
    for value in (np.nan, np.inf, -np.inf):
        x[3, 7] = value
        assert not np.isfinite(send(codec, x, is_gradient)[3, 7])
        assert not np.isfinite(round_trip(codec, x, is_gradient=is_gradient)[3, 7])


@slow
@pytest.mark.parametrize("codec", CODECS, ids=str)
@pytest.mark.parametrize("scale", [1e-12, 1e8])
@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
def test_the_error_does_not_depend_on_the_scale(codec, scale, dtype):
    x = jnp.asarray(scale * np.random.default_rng(0).normal(size=(64, 16)), dtype)
    for is_gradient in (False, True):
        decoded = send(codec, x, is_gradient)
        assert decoded.dtype == dtype
        assert np.std(np.float64(decoded) - np.float64(x)) < 0.13 * scale


def test_every_byte_is_counted():
    assert count_bytes(Rotated(3), (4, 64, 576), False) == 256 * 217 + 6 * 576
    assert count_bytes(Rotated(3), (4, 64, 576), True) == 256 * 217 + 576
    assert count_bytes(Int8(), (256, 576), True) == 256 * (576 + 3 * 4)
    assert count_bytes(Cast(), (256, 576), True) == 256 * 576 * 2
    assert count_bytes(Cast("fp8_e5m2"), (256, 576), True) == 256 * 577
    # One sequence through 16 channels, against bf16 at a width of 128.
    narrow = sum(count_bytes(Rotated(4), (1, 64, 16), x) for x in (False, True))
    assert 2 * 64 * 128 * 2 / narrow > 25


def hold(program, batch_at, num_steps=2):
    """Trains beside the reference engine, and returns its last metrics."""
    program.certify()
    engine = ReferenceEngine(program.scheme, program.task)
    state, truth = (each.init(jax.random.key(0)) for each in (program, engine))
    for step in range(num_steps):
        state, found = program.step(state, batch_at(step))
        truth, expected = engine.step(truth, batch_at(step))
        for name, values in expected.items():
            means = np.reshape(found[name], (engine.num_members, -1)).mean(axis=1)
            np.testing.assert_allclose(means, np.ravel(values), rtol=1e-10)
    for member in range(engine.num_members):
        ours = jax.tree.leaves(program.member_params(state, member))
        theirs = jax.tree.leaves(engine.member_params(truth, member))
        for a, b in zip(ours, theirs, strict=True):
            assert np.abs(a - b).max() <= 1e-10 * np.abs(b).max()
    return expected


SITES = ("site", 2, {"consistency": Local(every=2), "compression": Int8(block=8)})
LANES = ("lane", 2, Sequence("all_to_all"))
CASES = {
    "four_stages": piped(Pipeline("one_f_one_b", 4, 1, Rotated(4)), 4),
    "bits_by_cut": piped(
        Pipeline("zero_bubble", 4, 1, Rotated((4, 3, 4), (1, 2.5, 2.5))), 4
    ),
    "interleaved_by_token": piped(Pipeline("interleaved", 2, 2, Rotated(4, 2)), 2),
    "interleaved": piped(Pipeline("interleaved", 2, 2, Rotated(3)), 2, SITES),
    "zero_bubble": piped(
        Pipeline("zero_bubble", 2, 1, Int8(block=5)),
        2,
        ("chip", 2, Tensor()),
        model=SMALL,
    ),
    "gpipe": piped(Pipeline("gpipe", 2, 1, Cast("fp8_e4m3")), 2, model=SMALL),
    "shards": piped(
        Pipeline("one_f_one_b", 2, 1, Rotated(4)),
        2,
        ("host", 2, Zero(2, Int8(block=8))),
        LANES,
        model=SMALL,
        accumulate=2,
        loss=CrossEntropy(ignore=3),
    ),
    "experts": piped(
        Pipeline("one_f_one_b", 2, 1, Rotated(4)),
        2,
        ("room", 2, EXPERT),
        LANES,
        model=SMALL,
    ),
    **{
        f"bottleneck_{name}": piped(
            Pipeline(schedule, 2, 1, codec),
            2,
            model=dataclasses.replace(model, boundary=Bottleneck(width=4, every=1)),
        )
        for name, schedule, codec, model in (
            ("rotated", "one_f_one_b", Rotated(4), MODEL),
            ("int8", "zero_bubble", Int8(), SMALL),
            ("cast", "gpipe", Cast("fp16"), SMALL),
        )
    },
    "bottleneck_adapters": piped(
        Pipeline("one_f_one_b", 2, 1, Rotated(4)),
        2,
        # An untied head starts at zero, and would stay there under adapters.
        model=dataclasses.replace(SMALL, tied=True, boundary=Bottleneck(width=4)),
        adapt=Lora(rank=2),
    ),
    "dropout": piped(
        Pipeline("interleaved", 2, 2, Rotated(4)),
        2,
        ("host", 2, Zero(3)),
        model=dataclasses.replace(MODEL, dropout=0.1),
        loss=CrossEntropy(ignore=3),
        remat="block",
    ),
}


@slow
@pytest.mark.parametrize("case", CASES)
def test_a_transformer_trains_as_in_the_reference(case):
    with jax.enable_x64(True):
        hold(piped_program(CASES[case]), tokens_at)


def squares_and_more(model, batch):
    outputs = model(batch["x"])
    errors = (outputs - batch["y"]) ** 2
    is_positive = batch["y"] > 0
    positive = diamond.Mean(jnp.sum(errors * is_positive), is_positive.sum())
    return errors.mean(), {"size": jnp.abs(outputs).mean(), "positive": positive}


def compile_own(codec):
    scheme = staged_scheme(Pipeline(microbatches=2, compression=codec), 2)
    return diamond.compile(
        scheme, model=Ladder, loss=squares_and_more, batch=numbers_at(0)
    )


@slow
@pytest.mark.parametrize("codec", [Rotated(), Cast()], ids=str)
def test_an_own_model_trains_as_in_the_reference(codec):
    with jax.enable_x64(True):
        assert {"size", "positive"} < set(hold(compile_own(codec), numbers_at))


@pytest.mark.parametrize("accumulate", [1, 5])
def test_the_reference_codes_a_microbatchs_share_of_the_gradient(accumulate):
    """The blocks do nothing, so the gradient of the embedding is what has arrived."""
    dx = np.random.default_rng(0).normal(size=(6, 8)).astype(np.float32)
    parts = SimpleNamespace(
        path="blocks",
        bottlenecks=None,
        embed=lambda ends, *_: (ends["x"], None),
        block=lambda block, own, x, *_: ((x, None), None),
        head_loss=lambda ends, own, x, batch: ({"loss": jnp.sum(x * dx)}, None),
    )
    term = Pipeline(microbatches=3, compression=Rotated())
    scheme = piped(term, 2, accumulate=accumulate)

    def compute_loss(x):
        params = {"x": x, "blocks": np.zeros(2)}
        return _compute_loss(scheme, term, (1, 1), parts, params, None, {})[0][0]

    expected = 3 * round_trip(Rotated(), dx / 3, is_gradient=True)
    np.testing.assert_allclose(jax.jit(jax.grad(compute_loss))(dx), expected, 1e-5)


@slow
@pytest.mark.parametrize(
    "strategy", [Sequence("all_to_all"), Tensor(), Zero(2, Int8(block=4))], ids=str
)
def test_three_devices_of_a_stage_code_as_in_the_reference(strategy, monkeypatch):
    monkeypatch.setattr("tests.helpers.shards.TOKENS", 6)
    monkeypatch.setattr("tests.helpers.shards.Tokens.num_classes", 18)
    model = dataclasses.replace(SMALL, width=12, heads=3, context=6)
    term = Pipeline(microbatches=3, compression=Rotated())
    scheme = piped(term, 2, ("chip", 3, strategy), model=model)
    with jax.enable_x64(True):
        hold(piped_program(scheme, 9), lambda step: tokens_at(step, 9))


@slow
@pytest.mark.parametrize(("predict", "token_bytes"), [(False, 4 + 1), (True, 4 + 7)])
def test_the_certified_bytes_are_those_of_the_messages(predict, token_bytes):
    term = Pipeline(microbatches=4, compression=Rotated(bits=4, predict=predict))
    program = piped_program(piped(term, 2, model=SMALL, precision="fp32"))
    program.certify()
    axis = program.plan.axis("stage")
    sent = {
        (message.dtype, message.elements): count
        for message, count in program.plan.iter_strategy_rates(axis)
        if message.kind == "collective-permute"
    }
    # A microbatch has 32 tokens of 8 channels.
    assert sent == {("u8", 32 * token_bytes + 6 * 8): 4, ("u8", 32 * 5 + 8): 5}


def test_each_cut_is_planned_and_certified_with_its_own_bytes():
    term = Pipeline(microbatches=4, compression=Rotated(4, gradient_bits=(1, 3)))
    model = dataclasses.replace(MODEL, layers=3)
    program = piped_program(piped(term, 3, model=model, precision="fp32"))
    program.certify()
    messages = (x for traffic in program.plan.traffic for x in traffic.messages)
    assert {x.pairs: x.elements for x in messages if x.pairs} == {
        ((0, 1), (1, 2)): 32 * 5 + 6 * 8,
        ((1, 0),): 32 * (1 + 2) + 8,
        ((2, 1),): 32 * (3 + 2) + 8,
    }
    # No device sends or receives more than the middle one receives.
    busiest = program.plan.iter_strategy_rates(program.plan.axis("stage"))
    assert {x.pairs for x, _ in busiest if x.pairs} == {((0, 1), (1, 2)), ((2, 1),)}
