"""`@diamond.codec`: a user's two functions on both engines, and what is refused."""

import dataclasses
import runpy
from pathlib import Path

import jax
import jax.numpy as jnp
import ml_dtypes
import numpy as np
import pytest

import diamond
from diamond.compiler.cost.codecs import find_codec_cost
from diamond.compiler.exchange.registry import make_codec
from diamond.compiler.parallelism.stages.messages import decode_message, encode_message
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.runtime.assembly.session import open_joined_session, open_session
from diamond.runtime.core.reference import ReferenceEngine, noise
from diamond.runtime.core.reference.compression.own import round_trip_tokens
from diamond.runtime.core.tasks.user_code.digests import (
    Likeness,
    compare_code,
    digest_code,
)
from diamond.runtime.core.tasks.user_code.user_codec import (
    check_codec_padding,
    describe_own_codecs,
    list_codec_code,
)
from diamond.runtime.failures import InvalidSchemeError
from diamond.runtime.tools.comparison.curves import has_seeded_exchanges

CODECS = Path(__file__).parents[1] / "examples/methods/diamond_methods/codecs.py"
MLP = "model mlp { width = 9; layers = 1 }\ndata digits { batch = 12 }"
TRANSFORMER = """
model transformer { layers = 2; width = 12; heads = 2; context = 8 }
data text { batch = 4 }
"""


@pytest.fixture(autouse=True)
def example_codecs(own_words):
    runpy.run_path(str(CODECS))


def load(clauses, *, size=3, train="", model=MLP):
    block = "parallelism" if "over site" in clauses else "replicas over site"
    text = f"""
        {model}
        train {{ optimizer = sgd(lr = 0.1); steps = 4; {train} }}
        mesh {{ site = {size} }}
        {block} {{ {clauses} }}
    """
    return load_text(text)[0]


def define(encode, decode=lambda payload: payload):
    @diamond.codec
    def mine(block: int = 8):
        return encode, decode

    return diamond.Mine()


def train_engine(engine, data):
    state = engine.init(jax.random.key(0))
    for step in range(4):
        state, _ = engine.step(state, data.batch_at(step))
    return jax.tree.leaves(engine.member_params(state, 0))


def assert_engines_agree(scheme):
    with jax.enable_x64(True):
        program = diamond.compile(scheme)
        program.certify()
        data = diamond.open_data(scheme)
        found = train_engine(program, data)
        expected = train_engine(ReferenceEngine(scheme, program.task), data)
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=1e-10, equal_nan=False)


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    "clauses",
    [
        "compression = natural(block = 7); consistency = local(every = 2)",
        "zero(stage = 2, compression = natural) over site",
        slow('compression = largest(block = 31, exclude = ["*bias"])'),
        slow("compression = natural; centralization = parameter_server(shards = 2)"),
        slow("compression = natural; centralization = gossip"),
        slow("compression = largest; centralization = gossip"),
        slow("compression = largest for 2 steps, then natural"),
        slow("compression = natural; consistency = local(every = 2, fragments = 2)"),
    ],
)
def test_the_engines_agree_and_the_bytes_are_certified(clauses):
    assert_engines_agree(load(clauses, train="precision = fp64"))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D153")  # The frozen weights are random.
@pytest.mark.parametrize(
    ("clauses", "train"),
    [
        ("pipeline(microbatches = 2, compression = natural) over site", ""),
        ("pipeline(microbatches = 2, compression = largest) over site", ""),
        ("compression = natural", "adapt = lora(rank = 3)"),
        ("compression = largest", "offload = parameters"),
    ],
)
def test_the_engines_agree_on_a_transformer(clauses, train):
    train = f"precision = fp64; {train}"
    assert_engines_agree(load(clauses, size=2, train=train, model=TRANSFORMER))


def define_scaled_signs(is_random=False):
    @diamond.codec
    def scaled(block: int = 16):
        def encode(blocks, key, counts):
            is_real = jnp.arange(block) < counts
            scales = jnp.abs(blocks).mean(axis=1, keepdims=True, where=is_real)
            if is_random:
                scales *= jax.random.uniform(key, scales.shape, minval=0.9)
            return blocks >= 0, scales

        return encode, lambda payload: jnp.where(payload[0], 1, -1) * payload[1]


def test_a_codec_that_counts_its_values_equals_the_built_in_sign():
    define_scaled_signs()

    def train(codec):
        clauses = f"compression = {codec}(block = 16)"
        program = diamond.compile(
            load(clauses, model=""),
            model=lambda rngs: {"w": jnp.zeros((5, 7))},
            loss=lambda model, batch: jnp.mean((model["w"] - batch["x"]) ** 2),
            batch=batch,
        )
        state = program.init(jax.random.key(0))
        for _ in range(3):
            state, _ = program.step(state, batch)
        return jax.tree.leaves(program.member_params(state, 0))

    batch = {"x": np.random.default_rng(0).standard_normal((3, 5, 7), np.float32)}
    np.testing.assert_allclose(train("scaled"), train("sign"), rtol=0, atol=1e-7)


def test_the_last_block_of_a_token_has_its_own_count():
    define_scaled_signs()
    x, term = jnp.full((3, 20), -2.0), diamond.Scaled()
    message = encode_message(term, x, is_gradient=False)
    assert (decode_message(term, message, x, is_gradient=False) == x).all()
    assert (round_trip_tokens(term, x) == x).all()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clauses", "is_random"),
    [
        ("compression = scaled", False),
        ("compression = scaled; centralization = gossip", False),
        ("compression = scaled(feedback = false); centralization = gossip", False),
        ("compression = scaled; centralization = parameter_server(shards = 2)", False),
        ("compression = scaled; centralization = parameter_server(shards = 2)", True),
        ("zero(stage = 2, compression = scaled(block = 7)) over site", False),
    ],
)
def test_the_engines_agree_on_the_counts(clauses, is_random):
    define_scaled_signs(is_random)
    assert_engines_agree(load(clauses, train="precision = fp64"))


def send_signs(find_scale):
    return lambda x, key: jnp.sign(x) * find_scale(jnp.abs(x), axis=1, keepdims=True)


def send_range(x, key):
    low, high = x.min(axis=1, keepdims=True), x.max(axis=1, keepdims=True)
    step = jnp.where(high > low, high - low, 1) / 255
    return low + step * jnp.round((x - low) / step)


@pytest.mark.parametrize(
    "encode",
    [
        send_signs(jnp.mean),
        send_signs(jnp.median),
        send_range,
        lambda x, key: 0.1 * send_signs(jnp.mean)(x, key),
    ],
    ids=["mean", "median", "range", "damped mean"],
)
def test_a_codec_that_takes_padding_for_values_is_refused(encode):
    define(encode)
    with pytest.raises(ValueError, match=r"zeros that pad .*`encode\(.*counts\)`"):
        check_codec_padding(load("compression = mine(block = 32)"))


def test_a_codec_whose_padding_returns_through_the_residual_is_refused():
    def encode(x, key):
        count = jnp.maximum((x != 0).sum(axis=1, keepdims=True), 1)
        return jnp.where(x >= 0, 1, -1) * abs(x).sum(axis=1, keepdims=True) / count

    define(encode)
    check_codec_padding(load("compression = mine(block = 32, feedback = false)"))
    with pytest.raises(ValueError, match="zeros that pad"):
        check_codec_padding(load("compression = mine(block = 32)"))


def test_a_codec_that_padding_does_not_harm_needs_no_counts():
    define(send_signs(jnp.max))
    check_codec_padding(load("compression = mine"))


def round_int8(blocks, uniform):
    scales = np.abs(blocks).max(axis=1, keepdims=True) / 127
    return scales * np.round(blocks / np.where(scales == 0, 1, scales))


def round_largest(blocks, uniform):
    ranks = np.argsort(np.argsort(-np.abs(blocks), kind="stable"))
    # XLA rounds to bf16 by way of fp32, which decides a value next to a tie.
    rounded = blocks.astype(np.float32).astype(ml_dtypes.bfloat16)
    return np.where(ranks < 8, rounded.astype(float), 0)


def round_natural(blocks, uniform):
    below = 2 ** np.floor(np.log2(np.maximum(np.abs(blocks), 1e-300)))
    return np.sign(blocks) * below * (1 + (uniform < np.abs(blocks) / below - 1))


ROUNDINGS = {"own_int8": round_int8, "largest": round_largest, "natural": round_natural}


@pytest.mark.parametrize("size", [3, slow(4)])
@pytest.mark.parametrize("name", ROUNDINGS)
def test_an_example_equals_a_loop_of_its_equations(name, size):
    """Least squares with feedback at the senders and at the owners of the chunks."""
    block = 13
    rng = np.random.default_rng(0)
    start = rng.normal(size=100)
    inputs = rng.normal(size=(4, size, 100)) / 10
    clauses = f"compression = {name}(block = {block}, feedback = true)"
    scheme = load(clauses, size=size, train="precision = fp64", model="")

    def compress(rows, step, first_rank):
        seed = noise.derive_seed(noise.Stream.ROUNDING, "site")
        for rank, row in enumerate(rows, start=first_rank):
            key = jax.random.key(noise.make_key(seed, step, rank))
            blocks = row.reshape(-1, block)
            uniform = np.asarray(jax.random.uniform(key, blocks.shape))
            yield ROUNDINGS[name](blocks, uniform).ravel()

    with jax.enable_x64(True):
        program = diamond.compile(
            scheme,
            model=lambda rngs: {"w": jnp.asarray(start)},
            loss=lambda model, batch: jnp.mean((batch["x"] @ model["w"]) ** 2) / 2,
            batch={"x": inputs[0]},
        )
        state = program.init(jax.random.key(0))
        weights = start
        errors = np.zeros((size, 100 + -100 % (block * size)))
        chunk_errors = np.zeros_like(errors[0]).reshape(size, -1)
        for step, x in enumerate(inputs):
            state, _ = program.step(state, {"x": x})
            errors[:, :100] += (x @ weights)[:, None] * x
            sent = np.stack(list(compress(errors, step, first_rank=0)))
            errors -= sent
            chunk_errors += sent.mean(axis=0).reshape(size, -1)
            mean = np.stack(list(compress(chunk_errors, step, first_rank=size)))
            chunk_errors -= mean
            weights = weights - 0.1 * mean.ravel()[:100]
        [found] = jax.tree.leaves(program.member_params(state, 0))
    np.testing.assert_allclose(found, weights, rtol=0, atol=1e-10)


def test_int8_as_a_plugin_sends_the_same_messages():
    own, built_in = (
        diamond.compile(load(f"compression = {name}")).plan.exchanges[0]
        for name in ("own_int8", "int8")
    )
    assert own.messages == built_in.messages


@pytest.mark.parametrize("width", [12, 512])
def test_stages_send_a_plugins_blocks_as_those_of_int8(width):
    x = np.random.default_rng(0).normal(size=(3, 5, width)).astype(jnp.bfloat16)

    def send(codec):
        message = encode_message(codec, jnp.asarray(x), is_gradient=False)
        return message, decode_message(codec, message, x, is_gradient=False)

    send = jax.jit(send, static_argnums=0)
    message, decoded = send(diamond.Own_int8())
    expected_message, expected = send(diamond.Int8())
    assert message.shape == expected_message.shape and decoded.dtype == x.dtype
    np.testing.assert_allclose(np.float32(decoded), np.float32(expected), atol=0.04)


@pytest.mark.parametrize("dtype", ["bool", "float16", "float8_e4m3fn", "int64"])
def test_a_payload_keeps_its_bytes_and_values(dtype):
    term = define(lambda x, key: x.astype(dtype), lambda x: x.astype(jnp.float32))
    values = np.linspace(-3, 3, 24, dtype=np.float32)
    with jax.enable_x64(True):
        codec = make_codec(term)
        [sent] = jax.jit(codec.encode)(values, None)
        decoded = jax.jit(codec.decode, static_argnums=1)([sent], jnp.float32)
    assert sent.dtype.kind == "u" and sent.nbytes == values.astype(dtype).nbytes
    np.testing.assert_array_equal(decoded, values.astype(dtype).astype(np.float32))


@pytest.mark.parametrize("name", ROUNDINGS)
def test_an_example_does_not_hide_a_value_that_is_not_finite(name):
    codec = make_codec(
        load(f"compression = {name}(block = 256)").replicas[0].compression
    )
    blocks = np.ones((2, 256), np.float32)
    blocks[:, 77] = np.nan, np.inf
    send = jax.jit(lambda x: codec.decode(codec.encode(x, None), x.dtype))
    assert not np.isfinite(send(blocks.ravel())).reshape(2, -1)[:, 77].any()


def test_a_setting_may_have_the_name_of_a_built_in_one():
    @diamond.codec
    def mine(density: float | None = None): ...

    assert find_codec_cost(diamond.Mine(), 3) == find_codec_cost(diamond.Qsgd(), 3)


def test_onebit_refuses_a_codec_that_may_drop_values():
    with pytest.raises(diamond.SchemeError, match="D098"):
        load_text("""
            train { optimizer = adam(lr = 0.01) }; mesh { site = 2; chip = 2 }
            replicas over site { compression = largest }
            replicas over chip { compression = onebit(start = 2) }
        """)


def test_a_pipeline_pads_a_token_for_a_codec_that_cannot_know_its_block():
    @diamond.codec
    def mine():
        return lambda blocks, key: blocks @ np.eye(256), lambda payload: payload

    message = encode_message(diamond.Mine(), jnp.ones((3, 96)), is_gradient=False)
    assert message.size == 3 * 256 * 4


def test_a_failure_says_that_a_pipeline_has_lowered_the_block():
    with pytest.raises(ValueError, match="lowers `block` to the 5 values"):
        encode_message(diamond.Largest(), jnp.ones((3, 5)), is_gradient=False)


def send_all(blocks, key):
    return blocks


@pytest.mark.parametrize(("factor", "error"), [(0.75, "0.25"), (-1, "2")])
def test_explain_gives_the_bits_and_the_error(factor, error):
    define(lambda x, key: (factor * x).astype(jnp.float16))
    text = describe_own_codecs(load("compression = mine"))
    assert text.splitlines()[1] == f"  mine: 16 bits a value, relative error {error}"
    assert ("feedback may diverge" in text) == (factor < 0)


MISTAKES = {
    "so a first dim of 11": [lambda x, key: (x, x.max())],
    "size: int} for float32[11, 8]": [lambda x, key: {"a": x, "size": 8}],
    "`encode` returns None": [lambda x, key: None],
    "`encode(blocks, key)` fails on float32[11, 8]: TypeError": [lambda x: x],
    "use `jax.numpy` and not NumPy": [lambda x, key: np.sign(x)],
    "shapes that do not depend": [lambda x, key: x[x > 0]],
    "no empty array": [lambda x, key: x[:, :0]],
    "pack narrower codes": [lambda x, key: x.astype(jnp.int4)],
    "the imaginary part": [lambda x, key: jnp.fft.fft(x)],
    "key_data": [lambda x, key: jax.random.split(key, len(x))],
    "only the first dims": [lambda x, key: x @ x.T],
    "`decode` returns float32[104]": [send_all, jnp.ravel],
    "`decode` returns int8[13, 8]": [lambda x, key: x.astype(jnp.int8)],
    "return encode, decode": [send_all, None],
    "normally distributed": [lambda x, key: jnp.sqrt(x)],
    "a block of zeros": [lambda x, key: x / x.max(axis=1, keepdims=True)],
    "a fixed seed": [lambda x, key: x + np.random.default_rng().random(x.shape)],
    "its own row": [send_all, lambda x: x.cumsum(axis=0)],
}


@pytest.mark.parametrize("words", MISTAKES)
def test_a_mistake_is_reported_with_the_function_before_training(words):
    define(*MISTAKES[words])
    with pytest.raises(ValueError, match=r"`mine` \(.*test_own_codecs.py:\d+") as error:
        diamond.compile(load("compression = mine"))
    assert words in str(error.value)


@pytest.mark.parametrize(
    ("clauses", "train", "words"),
    [
        ("largest(kep = 3)", "", "did you mean `keep`"),
        ("largest(block = 0)", "", "at least 1"),
        ("unheard_of", "", "to add your own codec"),
        ("largest; centralization = allreduce(masked = true)", "", "cannot be added"),
        ("largest; centralization = allreduce(reduce = median)", "", "plugin's codec"),
        ("largest; centralization = gossip(push_sum = true)", "", "push_sum"),
        ("largest", "privacy = private(epsilon = 3, delta = 1e-5)", "plugin's codec"),
    ],
)
def test_a_scheme_is_refused_with_the_reason(clauses, train, words):
    with pytest.raises(diamond.SchemeError) as error:
        load(f"compression = {clauses}", train=train)
    assert any(words in f"{x.message} {x.help}" for x in error.value.diagnostics)


def test_random_numbers_follow_the_seed_and_are_not_repeated_by_layer():
    scheme = load(
        "compression = natural", size=2, train="offload = parameters", model=TRANSFORMER
    )
    assert has_seeded_exchanges(scheme)
    with pytest.raises(InvalidSchemeError, match="uses its key"):
        _ = open_session(scheme, Path(), engine=None).plan
    with pytest.raises(InvalidSchemeError, match="uses its key"):
        open_session(scheme, Path(), engine="reference").make_reference_engine()


def open_stages(stage_codec, replicas_codec="none"):
    scheme, _ = load_text(f"""
        {TRANSFORMER}
        mesh {{ team = 2; site = 2 }}
        replicas over team {{ compression = {replicas_codec} }}
        parallelism {{
          pipeline(microbatches = 2, compression = {stage_codec}) over site
        }}
    """)
    return open_joined_session(find_hosted_pipeline(scheme), Path())


def test_replicas_of_hosted_stages_may_have_a_codec_that_uses_its_key():
    assert [*open_stages("none", "natural").code_digests] == ["codec `natural`"]


def test_the_codec_between_hosted_stages_is_checked_and_recognized():
    define(send_all)
    assert [*open_stages("mine").code_digests] == ["codec `mine`"]
    define(lambda blocks, key: blocks / jnp.abs(blocks).max(axis=1, keepdims=True))
    with pytest.raises(InvalidSchemeError, match="a block of zeros"):
        open_stages("mine")


@pytest.mark.parametrize("name", ["topk", "rotated"])
def test_a_built_in_name_is_refused(name):
    def function(): ...

    function.__name__ = name
    with pytest.raises(ValueError, match=f"`{name}` is the name of a built-in"):
        diamond.codec(function)


def test_a_codec_hides_no_class_of_another_family():
    transform = diamond.Log

    @diamond.codec
    def log(): ...

    assert diamond.Log is transform
    term = load("compression = log").replicas[0].compression
    assert dataclasses.asdict(term) == {"block": 256, "feedback": True, "exclude": ()}


def test_a_codec_that_is_defined_again_has_another_digest():
    define(send_all)
    first = load("compression = mine")
    stored = digest_code(list_codec_code(first))
    define(lambda x, key: x.astype(jnp.float16))
    edited = digest_code(list_codec_code(load("compression = mine")))
    assert compare_code(edited, stored) == (Likeness.DIFFERENT, "the codec `mine`")
    assert digest_code(list_codec_code(first)) == stored
    assert "compression = mine" in " ".join(str(first).split())


@pytest.mark.parametrize("edited", [(False, ()), (True, ("*bias",))])
def test_an_edited_default_of_a_common_setting_changes_the_digest(edited):
    def digest(has_feedback, excluded):
        @diamond.codec
        def mine(feedback: bool = has_feedback, exclude: tuple[str, ...] = excluded):
            return send_all, lambda payload: payload

        return digest_code(list_codec_code(load("compression = mine")))

    stored = digest(True, ())
    assert compare_code(digest(True, ()), stored)[0] == Likeness.SAME
    assert compare_code(digest(*edited), stored)[0] == Likeness.DIFFERENT
