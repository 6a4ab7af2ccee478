"""Lengths in tokens, and a schedule's lengths as shares of the run."""

import jax
import numpy as np
import pytest

import diamond
from diamond import Call, Percent, Tokens
from diamond.compiler.optimizers.build import build_schedule
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.runtime.core.checkpoints.compatibility import check_identity
from diamond.runtime.core.checkpoints.identity import describe_run
from diamond.runtime.core.tasks.lengths import convert_lengths

ROWS = dict.fromkeys("xy", jax.ShapeDtypeStruct((500, 2000), np.int32))


def test_tokens_become_steps_wherever_they_stand():
    scheme, _ = load_text("""
        train {
          steps = 1.5T tokens; evaluate = 20e9 tokens; checkpoint = 1_000_001 tokens
          optimizer = sgd(lr = warmup_linear(peak = 1, warmup = 2G tokens))
          groups = [group(paths = ["a"], optimizer = sgd(
            lr = warmup_cosine(peak = 1, warmup = 3M tokens)))]
        }""")
    assert scheme.train.steps == Tokens(1_500_000_000_000) != 1_500_000_000_000
    assert load_text(emit_scheme(scheme))[0] == scheme
    train = convert_lengths(scheme, None, ROWS).train
    assert (train.steps, train.evaluate, train.checkpoint) == (1_500_000, 20_000, 2)
    calls = train.optimizer, train.groups[0].optimizer
    assert [call.arguments[0][1].arguments[1][1] for call in calls] == [2000, 3]
    with pytest.raises(ValueError, match="no rows of tokens"):
        convert_lengths(scheme, None, {"x": jax.ShapeDtypeStruct((4, 2), np.float32)})


def test_a_share_follows_the_length_of_the_run():
    rate = "warmup_stable_decay(peak = 1, warmup = 7 %, decay_steps = 20 %)"
    short, long = (
        load_text(f"train {{ steps = {n}; optimizer = sgd(lr = {rate}) }}")[0]
        for n in (100, 200)
    )
    assert load_text(emit_scheme(short))[0] == short
    [(_, call)] = short.train.optimizer.arguments
    for total, warmup, decay in ((100, 7, 20), (200, 14, 40)):
        lengths = ("peak", 1.0), ("warmup", warmup), ("decay_steps", decay)
        in_steps, steps = Call(call.name, lengths), np.arange(total)
        np.testing.assert_array_equal(
            build_schedule(call, total)(steps), build_schedule(in_steps, total)(steps)
        )
    # A longer run resumes without `--change`.
    assert not check_identity(*(describe_run(s, "mesh", {}) for s in (short, long)))
    assert Percent(0.01).count_steps(10) == 1


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("steps = 10B tokens", "write billions as `10G`"),
        ("steps = 10 tokns", "did you mean `tokens`"),
        ("steps = 3 %", "takes a number of steps, not a fraction"),
        ("steps = 1M tokens } data digits {", "`data digits` has none"),
        ("optimizer = sgd(lr = warmup_cosine(peak = 1, warmup = 101 %))", "100 %"),
        ("optimizer = sgd(lr = warmup_cosine(peak = 1, warmup = -1 %))", "0 %"),
        (
            "optimizer = sgd(lr = warmup_cosine_decay_schedule(init_value = 0, "
            "peak_value = 1, warmup_steps = 50 %, decay_steps = 40 %))",
            "already takes 500 steps",
        ),
    ],
)
def test_bad_lengths_are_refused(text, message):
    with pytest.raises(diamond.SchemeError) as error:
        load_text(f"train {{ {text} }}".replace("} data", "}\ndata"))
    assert any(message in f"{d.message} {d.help}" for d in error.value.diagnostics)


def test_a_wrong_unit_is_told_the_lengths_that_would_do():
    with pytest.raises(diamond.SchemeError) as error:
        load_text("train { steps = 3 % }")
    assert "`2 epochs` or `500M tokens`" in error.value.diagnostics[0].expected
