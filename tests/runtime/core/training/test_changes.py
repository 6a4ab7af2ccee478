"""A run that goes on after its scheme has changed, because it is told to."""

import dataclasses
import json

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.failures import SetupError

TEXT = """
model mlp { width = 16; layers = 1 }
data digits { batch = BATCH }
train { steps = STEPS; optimizer = adam(lr = RATE) }
mesh { host = 2 }
replicas over host { CLAUSES }
"""


def scheme(steps, rate="0.01", batch=32, clauses=""):
    text = TEXT.replace("STEPS", str(steps)).replace("RATE", rate)
    return load_text(text.replace("BATCH", str(batch)).replace("CLAUSES", clauses))[0]


CHANGED = {
    "rate": {"rate": "0.0"},
    "schedule": {"rate": "cosine(peak = 0.01)"},
    "batch": {"batch": 48},
    "codec": {"clauses": "compression = int8(block = 8)"},
    "factors": {"clauses": "compression = powersgd(rank = 1)"},
    "rule": {"clauses": "consistency = asynchronous(max_staleness = 2)"},
}


@pytest.mark.fast_cases("codec")
@pytest.mark.parametrize("name", CHANGED)
def test_it_goes_on_from_the_same_parameters(tmp_path, name) -> None:
    diamond.run(scheme(5), tmp_path)
    program = diamond.compile(scheme(5))
    before = program.params(diamond.restore(program, tmp_path))
    changed = scheme(6, **CHANGED[name])
    with pytest.raises(SetupError, match=r"the change with --change \(`change=True`"):
        diamond.run(changed, tmp_path)
    assert diamond.run(changed, tmp_path, change=True).steps == 6
    program = diamond.compile(changed)
    state = diamond.restore(program, tmp_path)
    for old, new in zip(
        *map(jax.tree.leaves, (before, program.params(state))), strict=True
    ):
        # A step of Adam moves a parameter by about its rate, and by nothing at rate 0.
        moved = np.abs(np.asarray(new) - np.asarray(old)).max()
        assert moved == 0 if name == "rate" else 0 < moved < 0.02
    records = [json.loads(line) for line in (tmp_path / "metrics.jsonl").open()]
    [note] = [record for record in records if "changed" in record]
    assert note["step"] == 5
    assert " now " in note["changed"][0]
    assert diamond.run(scheme(7, **CHANGED[name]), tmp_path).steps == 7


def test_a_private_run_resumes_on_a_mesh_that_pads_its_batch_less(tmp_path) -> None:
    def run(size, steps):
        text = f"""
            model mlp {{ width = 4; layers = 1 }}; data digits {{ batch = 24 }}
            train {{ steps = {steps}; privacy = private(epsilon = 8) }}
            mesh {{ host = {size} }}; parallelism {{ zero over host }}
        """
        return diamond.run(diamond.loads(text), tmp_path, progress=False)

    run(size=2, steps=4)
    assert run(size=1, steps=4).steps == 4


def test_a_schedule_goes_on_from_the_step(tmp_path) -> None:
    diamond.run(scheme(5), tmp_path)
    changed = scheme(6, "cosine(peak = 0.01)")
    diamond.run(changed, tmp_path, change=True)
    state = diamond.restore(diamond.compile(changed), tmp_path)
    counts = [part.count for part in state.optimizer if hasattr(part, "count")]
    assert [int(count) for count in counts] == [6, 6]


def test_an_average_may_begin_later(tmp_path) -> None:
    diamond.run(scheme(5), tmp_path)
    program = diamond.compile(scheme(5))
    before = program.params(diamond.restore(program, tmp_path))["head"]["bias"]
    still = scheme(6, rate="0.0")  # so that the average of all parameters is the last
    train = dataclasses.replace(still.train, average=diamond.Ema(decay=0.5))
    diamond.run(dataclasses.replace(still, train=train), tmp_path, change=True)
    program = diamond.compile(dataclasses.replace(still, train=train))
    state = diamond.restore(program, tmp_path)
    np.testing.assert_allclose(state.average["head"]["bias"], before, rtol=1e-6)


def test_another_optimizer_is_refused(tmp_path) -> None:
    diamond.run(scheme(5), tmp_path)
    lion = diamond.Call("lion", (("lr", 1e-3),))
    train = dataclasses.replace(scheme(6).train, optimizer=lion)
    other = dataclasses.replace(scheme(6), train=train)
    with pytest.raises(SetupError, match="arrays do not match"):
        diamond.run(other, tmp_path, change=True)


def test_an_error_keeps_a_path_that_looks_like_a_flag(tmp_path) -> None:
    (tmp_path / "held--out" / "notes").mkdir(parents=True)
    with pytest.raises(SetupError, match="held--out is neither empty"):
        diamond.run(scheme(1), tmp_path / "held--out")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:D06")
@pytest.mark.parametrize(("every", "old", "new"), [(2, 3, 4), (2, 4, 3), (4, 1, 3)])
def test_a_delay_changes_only_where_no_message_is_lost_or_repeated(
    tmp_path, every, old, new
) -> None:
    def train(steps, delay):
        rule = f"consistency = local(every = {every}, delay = {delay}, progress = keep)"
        return diamond.run(scheme(steps, clauses=rule), tmp_path, change=True)

    train(5, old)
    with pytest.raises(SetupError, match="messages in flight"):
        train(12, new)
    train(8, old)
    assert train(12, new).steps == 12


@pytest.mark.slow
def test_one_refusal_names_all_that_a_new_batch_needs(tmp_path) -> None:
    diamond.run(scheme(6), tmp_path)
    changed = scheme("1 epoch", batch=96)
    with pytest.raises(SetupError, match=r"set train\.steps=") as second:
        diamond.run(changed, tmp_path, change=True)
    with pytest.raises(SetupError, match="with --change") as first:
        diamond.run(changed, tmp_path)
    assert str(second.value) in str(first.value)
