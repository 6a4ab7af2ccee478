"""What an optimizer does with a parameter's gradient, and with the parameter."""

from typing import Any

import jax
import jax.numpy as jnp
import optax
import pytest

from diamond.compiler.passes.find_frozen import mark_frozen
from diamond.compiler.plan import TensorSpec
from diamond.compiler.step.clipping import with_clipping

PARAMS = {"body": jnp.ones((2, 3)), "head": jnp.ones(2)}
BODY = {"body": True, "head": False}
FROZEN, TRAINED = (False, False), (True, True)


def partition(optimizer: Any) -> optax.GradientTransformation:
    return optax.partition({False: optimizer, True: optax.set_to_zero()}, BODY)


@pytest.mark.parametrize(
    ("optimizer", "body"),
    [
        (optax.adamw(0.1), TRAINED),
        (optax.sgd(0.0), TRAINED),
        (partition(optax.adamw(0.1)), FROZEN),
        (partition(optax.MultiSteps(optax.sgd(0.1), 2)), FROZEN),
        # Its moments go on, or all gradients decide together.
        (
            optax.chain(optax.adam(0.1), optax.masked(optax.set_to_zero(), BODY)),
            (True, False),
        ),
        (with_clipping(partition(optax.sgd(0.1)), 1.0, ()), (True, False)),
        # It decays, or its update is only computed to be 0.
        (
            optax.chain(partition(optax.sgd(0.1)), optax.add_decayed_weights(-0.1)),
            (False, True),
        ),
        (
            optax.chain(optax.masked(optax.set_to_zero(), BODY), optax.adam(0.1)),
            (False, True),
        ),
    ],
)
def test_an_optimizer_is_read_for_what_it_uses(
    optimizer: Any, body: tuple[bool, bool]
) -> None:
    tensors = [TensorSpec(n, x.shape, "float32") for n, x in PARAMS.items()]
    found = mark_frozen(tensors, optimizer, PARAMS)
    assert [(t.needs_gradient, t.is_updated) for t in found] == [body, TRAINED]


def test_the_first_of_stacked_blocks_stands_for_all() -> None:
    stacked = {"blocks": {"w": jax.ShapeDtypeStruct((2, 3), "float32")}}
    labels = {"blocks": {"0": {"w": "kept"}, "1": {"w": "kept"}}}
    optimizer = optax.partition({"kept": optax.set_to_zero()}, labels)
    tensors = [TensorSpec("blocks/w", (2, 3), "float32", ("layers", "_"))]
    [tensor] = mark_frozen(tensors, optimizer, stacked, is_stacked=True)
    assert tensor.is_frozen
