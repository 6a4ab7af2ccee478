"""An optimizer that couples values is found out before it trains in parts."""

from typing import Any

import jax
import numpy as np
import optax
import pytest

from diamond.compiler.passes.check_elementwise import check_elementwise

# The largest rate of a warm-up from 0, as tests and as language models have it.
RATES = [0.1, 3e-4]


def shapes(*sizes: int) -> dict[str, Any]:
    """Returns a matrix, a vector and a number."""
    dims = {"w": sizes, "b": sizes[1:], "t": ()}
    return {
        name: jax.ShapeDtypeStruct(shape, np.float32) for name, shape in dims.items()
    }


PARAMS = shapes(6, 4)
OWNED = {
    "half of each": shapes(3, 2),
    "end to end": [jax.ShapeDtypeStruct((15,), np.float32)],
}


def refuse(optimizer: Any, owned: Any = OWNED["half of each"]) -> None:
    check_elementwise(optimizer, PARAMS, owned, "`zero`")


def matrices(params: Any) -> Any:
    return jax.tree.map(lambda leaf: leaf.ndim > 1, params)


def by_names(params: Any) -> Any:
    return {name: name != "b" for name, _ in params.items()}


def elementwise(rate: float) -> dict[str, Any]:
    warm = optax.warmup_cosine_decay_schedule(0.0, rate, 2000, 10_000)
    return {
        "sgd": optax.sgd(warm, momentum=0.9),
        "adamw": optax.adamw(warm),
        "clip": optax.chain(optax.clip(1.0), optax.adam(warm), optax.ema(0.9)),
        "rates in the state": optax.inject_hyperparams(optax.adamw)(warm),
        "every fourth step": optax.MultiSteps(optax.lion(warm), 4),
    }


def by_leaf(rate: float) -> dict[str, Any]:
    warm = optax.linear_schedule(0.0, rate, 2000)
    kinds = {True: optax.adam(warm), False: optax.set_to_zero()}
    return {
        "decay of matrices": optax.adamw(warm, mask=matrices),
        "frozen by labels": optax.partition(kinds, {"w": True, "b": False, "t": True}),
        "frozen by names": optax.partition(kinds, by_names),
    }


def coupled(rate: float) -> dict[str, tuple[Any, str]]:
    warm = optax.linear_schedule(0.0, rate, 2000)
    skip = optax.skip_not_finite
    return {
        "clip": (
            optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(warm)),
            "it takes `reduce_sum` over whole parameters, as norms do",
        ),
        "lamb": (optax.lamb(warm), "as norms do"),
        "lars": (optax.lars(warm), "as norms do"),
        "skips": (optax.apply_if_finite(optax.adam(warm), 3), "branches on all values"),
        "late": (optax.MultiSteps(optax.adam(warm), 2, should_skip_update_fn=skip), ""),
        "noise": (optax.chain(optax.add_noise(0.1, 0.5, 0), optax.sgd(warm)), "noise"),
        "factors": (optax.adafactor(warm, min_dim_size_to_factor=2), "differ in shape"),
    }


@pytest.mark.parametrize("owned", OWNED.values(), ids=OWNED)
@pytest.mark.parametrize("rate", RATES)
@pytest.mark.parametrize("name", elementwise(0.1))
def test_what_treats_each_value_by_itself_passes(
    name: str, rate: float, owned: Any
) -> None:
    refuse(elementwise(rate)[name], owned)


@pytest.mark.parametrize("owned", OWNED.values(), ids=OWNED)
@pytest.mark.parametrize("rate", RATES)
@pytest.mark.parametrize("name", coupled(0.1))
def test_what_depends_on_other_values_is_refused(
    name: str, rate: float, owned: Any
) -> None:
    optimizer, reason = coupled(rate)[name]
    with pytest.raises(ValueError, match=f"not elementwise: .*{reason}"):
        refuse(optimizer, owned)


@pytest.mark.parametrize("name", by_leaf(0.1))
def test_a_server_alone_refuses_what_treats_parameters_apart(name: str) -> None:
    optimizer = by_leaf(0.1)[name]
    refuse(optimizer)
    with pytest.raises(
        ValueError, match=r"treats `b` and `[wt]` differently, by a mask"
    ):
        refuse(optimizer, OWNED["end to end"])


def test_sizes_of_whole_parameters_are_refused() -> None:
    large = optax.adamw(0.1, mask=lambda p: jax.tree.map(lambda x: x.size > 20, p))
    with pytest.raises(
        ValueError, match="depends on the sizes of unsharded parameters"
    ):
        refuse(large)


def test_a_server_refuses_names_and_dims_even_where_all_are_alike() -> None:
    [vector] = OWNED["end to end"]
    params = {"a": vector, "b": vector}
    named = optax.masked(optax.sgd(0.1), {"a": True, "b": True})
    with pytest.raises(ValueError, match="depends on the names and dims"):
        check_elementwise(named, params, [vector], "`parameter_server`")


def test_blocks_of_stages_are_treated_alike() -> None:
    stacked = {"blocks": {"w": jax.ShapeDtypeStruct((2, 3, 4), np.float32)}}
    stage = {"blocks": {"w": jax.ShapeDtypeStruct((1, 3, 4), np.float32)}}
    masks = {"0": {"w": True}, "1": {"w": False}}
    optimizer = optax.adamw(0.1, mask={"blocks": masks})
    with pytest.raises(
        ValueError, match="treats `blocks/0/w` and `blocks/1/w` differently"
    ):
        check_elementwise(optimizer, stacked, stage, "`pipeline`", is_stacked=True)
    check_elementwise(
        optax.adamw(0.1, mask=matrices), stacked, stage, "`pipeline`", is_stacked=True
    )
