"""Traces a `transformers` mixture of experts with Diamond's operator for experts.

The library's own implementations do not suit a graph. They loop over the experts that
the tokens happen to choose, or copy an expert's weights for each token, or have their
own `backward`. But all families keep their experts in the same stacked tensors, and ask
one interface for the function that applies them. While a model is traced, that
interface answers with `_apply_experts`, so neither the model nor its config changes.

`_apply_experts` calls the operator `expert_linear` for each of an expert's two layers.
The activation between them differs from family to family, and may have weights of its
own, so it is traced like any other code.
"""

import contextlib
import sys
from typing import Any
from unittest import mock

import torch

_LIBRARY = torch.library.Library("diamond", "FRAGMENT")
_LIBRARY.define(
    "expert_linear(Tensor x, Tensor experts, Tensor weight, Tensor? bias, "
    "bool inputs_first) -> Tensor"
)


def _make_result(
    x: Any, experts: Any, weight: Any, bias: Any, inputs_first: bool
) -> Any:
    """Gives PyTorch the shape of the operator's result, which only JAX computes."""
    return x.new_empty(x.shape[0], weight.shape[2 if inputs_first else 1])


torch.library.register_fake("diamond::expert_linear", _make_result, lib=_LIBRARY)


def replace_experts() -> contextlib.AbstractContextManager[Any]:
    """Returns a context in which all experts of `transformers` use the operator."""
    library = sys.modules.get("transformers.integrations.moe")
    if (interface := getattr(library, "ALL_EXPERTS_FUNCTIONS", None)) is None:
        return contextlib.nullcontext()
    return mock.patch.object(interface, "get_interface", lambda *_: _apply_experts)


def _apply_experts(layer: Any, tokens: Any, choices: Any, weights: Any) -> Any:
    """Returns the weighted sum of the outputs of the experts that each token chose.

    `tokens` is `[tokens, width]`, and the router's `choices` and `weights` are
    `[tokens, k]`.
    """
    experts, k = choices.flatten(), choices.shape[1]

    def project(x: Any, name: str) -> Any:
        bias = getattr(layer, f"{name}_bias") if layer.has_bias else None
        return torch.ops.diamond.expert_linear(
            x, experts, getattr(layer, name), bias, layer.is_transposed
        )

    rows = tokens[:, None].expand(-1, k, -1).flatten(0, 1)
    # Older versions of `transformers` lack the two flags that have defaults here.
    if getattr(layer, "has_gate", True):
        hidden = layer._apply_gate(project(rows, "gate_up_proj"))
    else:
        hidden = layer.act_fn(project(rows, "up_proj"))
    rows = project(hidden, "down_proj")
    if getattr(layer, "has_post_expert_norm", False):
        rows = layer._apply_post_expert_norm(rows, experts)
    return (rows.unflatten(0, (-1, k)) * weights[..., None]).sum(1).to(tokens.dtype)


def find_expert_role(layer: Any, name: str) -> str:
    """Returns the key in `ROLES` for a layer's parameter, if it is one of experts."""
    if not (hasattr(layer, "_apply_gate") and hasattr(layer, "is_transposed")):
        return ""
    # With `batched_mm`, a module may resume a stored run whose optimizer `muon` has
    # no state for matrices of experts.
    if layer.config._experts_implementation == "batched_mm":
        return ""
    if name.endswith("_proj"):
        return "transposed_experts" if layer.is_transposed else "experts"
    return "expert_biases" if name.endswith("_proj_bias") else ""
