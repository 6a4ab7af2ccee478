"""Rematerialization (activation checkpointing) of a model's blocks.

The `remat` setting selects the activations to save for the backward pass. All others
are recomputed:

    none      all activations
    products  like `block`, and the outputs of matrix products and of attention, so
              that only norms, activation functions and the like run again
    block     block inputs and the outputs of collectives, so no sum is sent twice
    full      block inputs only, so the forward collectives run again
    offload   like `block`, with the block inputs stored in host memory

On CPU, host and device memory coincide and `offload` is equivalent to `block`.

Reference: Chen, Xu, Zhang, Guestrin, "Training deep nets with sublinear memory cost",
arXiv 1604.06174, 2016; Korthikanti et al., "Reducing activation recomputation in large
transformer models", arXiv 2205.05198, 2022; Rhu et al., "vDNN: virtualized deep neural
networks for scalable, memory-efficient neural network design", arXiv 1602.08124, 2016.
"""

import math
from collections.abc import Callable
from typing import Any, cast

import jax
from jax.ad_checkpoint import checkpoint_name

from diamond.compiler.kernels.remat_names import (
    BLOCK_INPUT,
    COLLECTIVE_OUTPUT,
    COSTLY_NAMES,
)

_MAX_ADAPTER_RANK = 32
# Primitives that merely fetch, reshape or cast. Saving their outputs for the backward
# pass could keep a copy of a parameter in memory.
_LAYOUT_OPS = {"bitcast_convert_type", "broadcast_in_dim", "convert_element_type"}
_LAYOUT_OPS |= {"dynamic_slice", "reshape", "slice", "split", "squeeze", "transpose"}
# A custom derivative is left as a call only where there is none to take, as in the
# gather of frozen parameters.
_LAYOUT_OPS |= {"all_gather", "custom_jvp_call", "custom_vjp_call", "stop_gradient"}
_LAYOUT_OPS |= {"rejoin"}


def checkpoint_block(block: Callable[..., Any], remat: str) -> Callable[..., Any]:
    """Wraps a block in `jax.checkpoint` according to the `remat` setting.

    Args:
        block: A function of one tree of arrays.
        remat: A value of the setting. With `none`, `block` is returned unchanged.

    Example:
        >>> jax.grad(checkpoint_block(jax.numpy.sin, "block"))(0.0)
        Array(1., dtype=float32, weak_type=True)
    """
    if remat == "none":
        return block
    # Tag the input inside the checkpoint, so that an offloaded input is fetched just
    # before this block's backward pass. Tagged outside, under ZeRO stage 3, the inputs
    # of all blocks would be fetched up front.
    return jax.checkpoint(
        lambda x: block(checkpoint_name(x, BLOCK_INPUT)),
        policy=make_checkpoint_policy(remat),
    )


def make_checkpoint_policy(remat: str) -> Callable[..., Any] | None:
    """Returns the `jax.checkpoint` policy for `remat`, or None for `none`.

    JAX honors only the outer policy of nested checkpoints. A checkpoint around the
    entire loss must therefore use the same policy as the blocks inside it.
    """
    if remat == "none":
        return None
    policies = jax.checkpoint_policies
    if remat == "full":
        policy = policies.save_only_these_names(BLOCK_INPUT)
    elif remat == "block":
        policy = policies.save_only_these_names(BLOCK_INPUT, COLLECTIVE_OUTPUT)
    elif remat == "products":
        policy = policies.save_from_both_policies(
            policies.save_only_these_names(BLOCK_INPUT, *COSTLY_NAMES),
            _is_layer_product,
        )
    else:
        policy = policies.save_and_offload_only_these_names(
            names_which_can_be_saved=(COLLECTIVE_OUTPUT,),
            names_which_can_be_offloaded=(BLOCK_INPUT,),
            offload_src="device",
            offload_dst="pinned_host",
        )
    return cast(Callable[..., bool], policy)


def _is_layer_product(primitive: Any, *operands: Any, **params: Any) -> bool:
    """A checkpoint policy that saves the outputs of linear and convolutional layers."""
    if primitive.name != "dot_general":
        return bool(primitive.name == "conv_general_dilated")
    # Products with batch dims include attention's scores, whose size is quadratic in
    # the tokens. The experts' products have such a dim too, and are saved by name.
    _, (batch_dims, _) = params["dimension_numbers"]
    return not batch_dims and not is_adapter_product(primitive, *operands, **params)


def is_adapter_product(primitive: Any, *operands: Any, **params: Any) -> bool:
    """Returns whether an operation looks like the second product of LoRA.

    Its output is as large as its layer's, at a fraction of the work, so it is better
    recomputed than saved.
    """
    if primitive.name != "dot_general" or operands[1].ndim != 2:
        return False
    [dims, _], _ = params["dimension_numbers"]
    depth = math.prod(operands[0].shape[dim] for dim in dims)
    return bool(depth <= _MAX_ADAPTER_RANK and 16 * depth**2 <= operands[1].size)


def saves_activations(primitive: Any, *operands: Any, **params: Any) -> bool:
    """A checkpoint policy that saves activations, but no gathered parameters."""
    if primitive.name == "concatenate":
        # ZeRO packs shards by concatenating vectors.
        return bool(operands[0].ndim > 1)
    return primitive.name not in _LAYOUT_OPS
