"""What becomes of a state when other devices share it."""

from pathlib import Path

import jax
import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.checkpoints import CheckpointStore
from diamond.runtime.core.checkpoints.leaves import name_leaves
from diamond.runtime.failures import SetupError

HEAD = """\
model mlp { width = 16; layers = 1 }
data digits { batch = 32 }
train { steps = STEPS; optimizer = adam(lr = 0.01); precision = PRECISION }
"""


@pytest.fixture
def fp64():
    yield "fp64"
    jax.config.update("jax_enable_x64", False)  # the runs have switched them on


def scheme_of(clauses: str, steps: int = 20, precision: str = "fp32") -> diamond.Scheme:
    head = HEAD.replace("STEPS", str(steps)).replace("PRECISION", precision)
    return load_text(head + clauses)[0]


def zero(size: int, term: str = "zero") -> str:
    return f"mesh {{ host = {size} }}\nparallelism {{ {term} over host }}"


ONE_STATE = {
    **{
        f"stage_{n}": [zero(size, f"zero(stage = {n})") for size in (8, 4, 2)]
        for n in (1, 2, 3)
    },
    "tensor": [zero(4, "tensor"), zero(2, "tensor"), ""],
    "replicas": [
        zero(2),
        "mesh { chip = 4 }\nreplicas over chip { }",
        "mesh { chip = 2; host = 2 }\nreplicas over chip { }\n"
        "parallelism { zero over host }",
    ],
}


@pytest.mark.fast_cases("stage_2")
@pytest.mark.parametrize("name", ONE_STATE)
def test_other_devices_take_the_same_steps(tmp_path, fp64, name) -> None:
    for number, clauses in enumerate(ONE_STATE[name], 1):
        diamond.run(scheme_of(clauses, 3 * number, fp64), tmp_path / "changed")
    diamond.run(scheme_of(ONE_STATE[name][0], 9, fp64), tmp_path / "same")
    program = diamond.compile(scheme_of("", 9, fp64), devices=jax.devices()[:1])
    states = (diamond.restore(program, tmp_path / run) for run in ("changed", "same"))
    for one, other in zip(*map(jax.tree.leaves, states), strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-10, atol=1e-12)


def over_site(clauses: str, host: int, chip: int = 1) -> str:
    return (
        f"mesh {{ site = 2; host = {host}; chip = {chip} }}\n"
        f"replicas over site {{ {clauses} }}\n"
        "parallelism { zero over host; tensor over chip }"
    )


SHARDED = {
    "nesterov": "consistency = local(every = 2, outer = nesterov)",
    "queued": "consistency = local(every = 1, delay = 2, progress = keep)",
    "pipelined": "consistency = pipelined(delay = 2)",
    "topk": "compression = topk(density = 0.1, feedback = true)",
    "tile_topk": "compression = tile_topk(density = 0.2, tile = 8, decay = 0.9)",
    "elastic": "consistency = elastic(every = 2, rho = 0.8)",
}


def open_at(clauses: str) -> tuple[diamond.Program, object]:
    session = open_session(scheme_of(clauses), Path())
    return session.program, session.data


@pytest.mark.slow
@pytest.mark.parametrize("name", SHARDED)
def test_shards_are_joined_and_split(tmp_path, name) -> None:
    program, data = open_at(over_site(SHARDED[name], host=4))
    state = program.init(jax.random.key(0))
    for step in range(3):
        state, _ = program.step(state, data.batch_at(step))
    store = CheckpointStore(tmp_path)
    store.save(3, state, {})
    before = {key: np.asarray(leaf) for key, leaf in name_leaves(state).items()}
    for step, sizes in ((4, (2, 2)), (5, (1, 1)), (6, (4, 1))):
        other, _ = open_at(over_site(SHARDED[name], *sizes))
        abstract = other.abstract_state
        state = store.restore_resharded(step - 1, abstract, program.plan, other.plan)
        store.save(step, state, {})
        program = other
    state, _ = program.step(state, data.batch_at(3))
    ends = name_leaves(store.restore(6, program.abstract_state))
    assert ends.keys() == before.keys()
    for key, leaf in ends.items():
        assert np.asarray(leaf).tobytes() == before[key].tobytes(), key


def test_a_dim_that_two_axes_shard_keeps_its_order(tmp_path) -> None:
    # A round trip would undo a wrong order, so both meshes take the next outer step.
    (whole, data), (sharded, _) = (
        open_at(over_site(SHARDED["nesterov"], size, size)) for size in (1, 2)
    )
    assert any(len(axes) == 2 for x in sharded.plan.tensors for axes in x.cuts)
    state = whole.init(jax.random.key(0))
    for step in range(3):
        state, _ = whole.step(state, data.batch_at(step))
    store = CheckpointStore(tmp_path)
    store.save(3, state, {})
    split = store.restore_resharded(3, sharded.abstract_state, whole.plan, sharded.plan)
    ends = (
        program.params(program.step(start, data.batch_at(3))[0])
        for program, start in ((whole, state), (sharded, split))
    )
    for one, other in zip(*map(jax.tree.leaves, ends), strict=True):
        np.testing.assert_allclose(one, other, atol=1e-4)


BLOCKS = {
    "site": over_site("compression = int8(block = 8, feedback = true)", 2),
    "zero": zero(2, "zero(compression = int8(block = 8))"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BLOCKS)
def test_residuals_in_blocks_start_anew(tmp_path, name) -> None:
    notes: list[str] = []
    program, data = open_at(BLOCKS[name])
    state, _ = program.step(program.init(jax.random.key(0)), data.batch_at(0))
    store = CheckpointStore(tmp_path, warn=notes.append)
    store.save(1, state, {})
    assert any(np.any(leaf) for leaf in jax.tree.leaves(state.mixers))
    other, _ = open_at(BLOCKS[name].replace("host = 2", "host = 4"))
    state = store.restore_resharded(1, other.abstract_state, program.plan, other.plan)
    assert not any(np.any(leaf) for leaf in jax.tree.leaves(state.mixers))
    assert "residuals to zero" in notes[0]
    other.step(state, data.batch_at(1))


@pytest.mark.slow
def test_what_belongs_to_devices_is_refused(tmp_path) -> None:
    clauses = over_site("compression = powersgd(rank = 2, feedback = true)", 2)
    for steps, text in ((2, clauses), (4, clauses.replace("host = 2", "host = 4"))):
        if steps == 4:
            with pytest.raises(SetupError, match="resume with the same mesh"):
                diamond.run(scheme_of(text, steps), tmp_path / "run")
        else:
            diamond.run(scheme_of(text, steps), tmp_path / "run")
