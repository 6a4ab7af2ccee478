"""What an optimizer freezes does not travel, and nothing else notices."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import diamond
from diamond.compiler.program.program import Program
from diamond.dsl.vocabulary import Ema, Int8, Local, Nesterov, Zero
from tests.helpers.modules import (
    Ladder,
    Own,
    hold,
    numbers_at,
    plain_scheme,
    squares,
)

OWN = Own(Ladder, squares, numbers_at, ())
# Of the 704 parameters of a `Ladder`, those of the matrices of its last block and head.
NUM_TRAINED = 320
CODED = {"compression": Int8(block=4)}
OUTER = {"consistency": Local(every=2, outer=Nesterov())}


@pytest.fixture(autouse=True)
def _in_fp64() -> Iterator[None]:
    with jax.enable_x64(True):
        yield


def is_frozen(params: Any) -> Any:
    """Freezes vectors, the embedding and the first block."""

    def has_frozen_name(path: Any, leaf: Any) -> bool:
        name = jax.tree_util.keystr(path, simple=True, separator="/")
        return name.startswith(("embed", "blocks/0")) or name.endswith("bias")

    return jax.tree_util.tree_map_with_path(has_frozen_name, params)


def program_of(
    *axes: tuple[str, int, Any], overlap: bool = False, **train: Any
) -> Program:
    kinds = {False: optax.adam(0.05), True: optax.set_to_zero()}
    return diamond.compile(
        plain_scheme(*axes, **train),
        model=Ladder,
        loss=squares,
        optimizer=optax.partition(kinds, is_frozen),
        batch=numbers_at(0),
        overlap=overlap,
    )


@pytest.mark.fast_cases("int8")
@pytest.mark.parametrize(
    ("axes", "num_sent"),
    [
        ([("host", 4, {})], {"all-reduce": NUM_TRAINED}),
        ([("host", 2, OUTER)], {"all-reduce": NUM_TRAINED}),
        ([("host", 2, CODED)], {"all-gather": NUM_TRAINED + NUM_TRAINED // 4}),
        (
            [("host", 4, Zero(stage=1))],
            {"reduce-scatter": NUM_TRAINED, "all-gather": NUM_TRAINED // 4},
        ),
        # Stage 3 keeps what is frozen in shards, too, and gathers it.
        ([("host", 4, Zero(stage=3))], {"reduce-scatter": NUM_TRAINED}),
        (
            [("site", 2, OUTER | CODED), ("host", 2, Zero(stage=2, **CODED))],
            {"all-to-all": NUM_TRAINED + NUM_TRAINED // 4},
        ),
    ],
    ids=["all-reduce", "local", "int8", "stage 1", "stage 3", "nested"],
)
def test_only_what_is_trained_crosses(axes: Any, num_sent: dict[str, int]) -> None:
    """The reference engine exchanges everything, and trains the same."""
    program = program_of(*axes)
    certificate = hold(program, OWN)
    for kind, elements in num_sent.items():
        assert elements == sum(r.elements for r in certificate.rows if r.kind == kind)


def test_the_norm_of_all_gradients_needs_them_all() -> None:
    certificate = hold(program_of(("host", 2, {}), clip=0.1), OWN)
    assert [row.elements for row in certificate.rows] == [704]


def test_nothing_is_kept_for_what_is_frozen() -> None:
    program = program_of(("host", 2, OUTER | CODED))
    memory = {item.name: item.bytes // 8 for item in program.plan.memory}
    assert memory["parameters"] == 704
    assert memory["gradients"] == NUM_TRAINED
    assert memory["optimizer"] == 2 * NUM_TRAINED  # two moments, and a step of 4 bytes
    assert memory["host.parameters: state of consistency"] == 2 * NUM_TRAINED
    assert memory["host.parameters: state of compression"] == NUM_TRAINED


def find_frozen_buffers(*trees: Any) -> set[int]:
    """Returns the addresses of the frozen embedding on all devices."""
    shards = (s for tree in trees for s in tree["embed"]["kernel"].addressable_shards)
    return {shard.data.unsafe_buffer_pointer() for shard in shards}


@pytest.mark.fast_cases("whole")
@pytest.mark.parametrize("overlap", [False, True], ids=["whole", "overlapped"])
def test_one_buffer_serves_all_sites_steps_and_evaluations(overlap: bool) -> None:
    delayed = {"consistency": Local(every=2, delay=int(overlap))}
    program = program_of(("site", 2, delayed), overlap=overlap, average=Ema(0.5))
    state = program.init(jax.random.key(0))
    buffers = find_frozen_buffers(state.params)
    assert len(buffers) == 1
    for step in range(3 if overlap else 1):
        state, _ = program.step(state, numbers_at(step))
    params = program.executables.consolidate(state)
    viewed = program.executables.consolidate(state, keeps_dims=True)
    assert find_frozen_buffers(state.params, state.average, params, viewed) == buffers
    expected = squares(program.model(state), numbers_at(9))
    assert program.evaluate(state, numbers_at(9))["loss"] == pytest.approx(expected)


@pytest.mark.fast_cases("local")
@pytest.mark.parametrize("replicas", [OUTER, {}], ids=["local", "synchronous"])
def test_what_a_program_hands_out_may_be_donated(replicas: Any) -> None:
    program = program_of(("site", 2, replicas))
    state = program.init(jax.random.key(0))
    for given in (program.params(state), nnx.state(program.model(state))):
        buffers = find_frozen_buffers(nnx.as_pure(given))
        assert len(buffers - find_frozen_buffers(state.params)) == 2


def test_another_program_may_train_what_was_frozen() -> None:
    scheme = plain_scheme(("site", 2, OUTER), average=Ema(0.5))
    freezing = program_of(("site", 2, OUTER), average=Ema(0.5))
    program = diamond.compile(scheme, Ladder, squares, batch=numbers_at(0))
    key = jax.random.key(0)
    given = freezing.init(key)
    state = program.init(key)._replace(params=given.params, average=given.average)
    actual, expected = (
        program.step(start, numbers_at(0))[0] for start in (state, program.init(key))
    )
    jax.tree.map(np.testing.assert_array_equal, actual, expected)


def test_no_executable_keeps_the_weights_of_a_module() -> None:
    module = Ladder(nnx.Rngs(7))
    kinds = {False: optax.sgd(0.05), True: optax.set_to_zero()}
    scheme = plain_scheme(("site", 2, OUTER))
    optimizer = optax.partition(kinds, is_frozen)
    program = diamond.compile(scheme, module, squares, optimizer, batch=numbers_at(0))
    program.executables.initializer._init_params = lambda _: pytest.fail(
        "`init` was compiled"
    )
    kernels = program.init(jax.random.key(0)).params["embed"]["kernel"]
    np.testing.assert_array_equal(kernels, [module.embed.kernel[...]] * 2)


def test_sites_that_diverged_before_they_were_frozen_are_averaged() -> None:
    program = program_of(("site", 2, OUTER))
    state = jax.tree.map(np.array, program.init(jax.random.key(0)))
    kernel = state.params["embed"]["kernel"]
    kernel[1] *= 3
    np.testing.assert_allclose(program.params(state)["embed"]["kernel"], 2 * kernel[0])


def test_explain_lists_what_is_frozen() -> None:
    explained = program_of(("host", 2, {})).explain()
    assert (
        """
frozen parameters
  384 of 704 are frozen: neither gradients nor updates are sent
    blocks/0, blocks/1/down/bias, blocks/1/up/bias, embed, head/bias
"""
        in explained
    )


@pytest.mark.slow
def test_a_fine_tuned_module_resumes_and_returns_to_its_class(tmp_path: Path) -> None:
    """It starts from the weights of a module, of which half are frozen."""
    pretrained = Ladder(nnx.Rngs(7))
    before = jax.tree.map(np.array, nnx.to_pure_dict(nnx.state(pretrained)))
    kinds = {False: optax.adam(0.05), True: optax.set_to_zero()}

    def run(out: Path, steps: int) -> None:
        diamond.run(
            plain_scheme(("host", 2, OUTER | CODED), steps=steps, precision="fp32"),
            out,
            model=pretrained,
            loss=squares,
            optimizer=optax.partition(kinds, is_frozen),
            data=diamond.dataset(numbers_at, held_out=numbers_at(9)),
        )

    with jax.enable_x64(False):  # Orbax restores in threads, where it is disabled
        run(tmp_path / "resumed", 2)
        run(tmp_path / "resumed", 4)
        run(tmp_path / "whole", 4)
        program = program_of(("host", 2, OUTER | CODED), precision="fp32")
        states = [diamond.restore(program, tmp_path / n) for n in ("resumed", "whole")]
        jax.tree.map(np.testing.assert_array_equal, *states)
        module = Ladder(nnx.Rngs(0))
        nnx.update(module, program.params(states[0]))
        x = numbers_at(9)["x"]
        np.testing.assert_array_equal(module(x), program.model(states[0])(x))
    after = nnx.to_pure_dict(nnx.state(module))
    is_equal = jax.tree.map(np.array_equal, after, before)
    assert is_equal == is_frozen(before)
