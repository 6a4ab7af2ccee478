"""Rematerialization (activation checkpointing) of a model's blocks.

The `remat` setting selects the activations to save for the backward pass. All others
are recomputed:

    none      all activations
    block     block inputs and the outputs of collectives, so nothing is sent twice
    full      block inputs only, so the forward collectives run again
    offload   like `block`, with the block inputs stored in host memory

On CPU, host and device memory coincide and `offload` is equivalent to `block`.

Reference: Chen, Xu, Zhang, Guestrin, "Training deep nets with sublinear memory cost",
arXiv 1604.06174, 2016; Korthikanti et al., "Reducing activation recomputation in large
transformer models", arXiv 2205.05198, 2022; Rhu et al., "vDNN: virtualized deep neural
networks for scalable, memory-efficient neural network design", arXiv 1602.08124, 2016.
"""

from collections.abc import Callable
from typing import Any

import jax
from jax.ad_checkpoint import checkpoint_name

# `checkpoint_name` tags that the policies select values by.
BLOCK_INPUT = "block"
COLLECTIVE_OUTPUT = "summed"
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
        remat: `none` (returns `block` unchanged), `block`, `full` or `offload`.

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
    policy: Callable[..., bool]
    if remat == "full":
        policy = policies.save_only_these_names(BLOCK_INPUT)
    elif remat == "block":
        policy = policies.save_only_these_names(BLOCK_INPUT, COLLECTIVE_OUTPUT)
    else:
        policy = policies.save_and_offload_only_these_names(
            names_which_can_be_saved=(COLLECTIVE_OUTPUT,),
            names_which_can_be_offloaded=(BLOCK_INPUT,),
            offload_src="device",
            offload_dst="pinned_host",
        )
    return policy


def saves_activations(primitive: Any, *operands: Any, **params: Any) -> bool:
    """A checkpoint policy that saves activations, but no gathered parameters."""
    if primitive.name == "concatenate":
        # ZeRO packs shards by concatenating vectors.
        return bool(operands[0].ndim > 1)
    return primitive.name not in _LAYOUT_OPS
