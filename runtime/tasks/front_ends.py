"""Tells a user's PyTorch parts from JAX's, and imports torch only for the former."""

import importlib.util
import sys
import zlib
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import jax
import numpy as np
from flax import nnx

from diamond.dsl.diagnostics.diagnostic import NOT_BUILT
from diamond.dsl.vocabulary.data import Digits, Images
from diamond.dsl.vocabulary.imported import GRAPH_FILE
from diamond.dsl.vocabulary.parallelism import Pipeline, Rows
from diamond.dsl.vocabulary.plugins import PluginModel
from diamond.dsl.vocabulary.roles import iter_strategies
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.tables import term_name
from diamond.runtime.graphs.graph_file import format_model
from diamond.runtime.graphs.module import GraphModule
from diamond.runtime.tasks.imported import ImportedModel


def is_torch_module(value: object) -> bool:
    """Whether a value is a `torch.nn.Module`."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.nn.Module)


def make_plugin_model(term: PluginModel, seed: int) -> Any:
    """Returns a plugin's function of `rngs`, or its PyTorch module."""
    if term.takes_rngs or importlib.util.find_spec("torch") is None:
        return term.make_module
    import torch

    with torch.random.fork_rng(devices=[]):  # All processes need the same weights.
        torch.manual_seed(seed)
        return term.function(**term.arguments())


def collect_model_files(model: object) -> Mapping[str, bytes]:
    """Returns what a run keeps of a model in `KEPT_FOLDER`."""
    if isinstance(model, GraphModule):
        return {GRAPH_FILE: format_model(model.graph_model)}
    return model.files if isinstance(model, ImportedModel) else {}


def describe_weights(model: object) -> dict[str, str]:
    """Returns what processes compare, since each seeds PyTorch at random by default."""
    if not isinstance(model, GraphModule):
        return {}
    arrays = jax.tree.leaves(nnx.state(model, nnx.Param))
    digest = zlib.crc32(b"".join(np.asarray(x).flat[-64:].tobytes() for x in arrays))
    return {"the initial weights (see `torch.manual_seed`)": f"{digest:08x}"}


def convert_for_training(scheme: Scheme, parts: Any, has_own_data: bool) -> Any:
    """Returns `UserParts` for JAX.

    Raises:
        ValueError: If the scheme or the optimizer cannot train a PyTorch model.
    """
    model, loss = parts.model, parts.loss
    if hasattr(parts.optimizer, "param_groups"):
        raise ValueError(
            "an optimizer of PyTorch cannot be compiled: name one in the scheme, as in "
            "`train { optimizer = adamw(lr = 1e-3) }`"
        )
    is_live, is_imported = is_torch_module(model), isinstance(model, ImportedModel)
    if is_live or is_imported:
        _check_scheme(scheme)
    may_use_torch = is_imported and loss is not None and "torch" in sys.modules
    if not (is_live or may_use_torch or is_torch_module(loss)):
        return parts
    from diamond.runtime.tasks import torch_parts

    has_images = is_live and not has_own_data and _has_images(scheme)
    if is_live:
        torch_parts.warn_of_mode(model)
        model = torch_parts.convert_module(
            model,
            scheme.train.seed,
            has_images=has_images and loss is None,
            wants_logits=loss is None or is_torch_module(loss),
        )
    functions = {
        name: torch_parts.TorchLoss(function, has_images=has_images)
        for name, function in (("loss", loss), ("forward", parts.forward))
        if function is not None
    }
    return replace(parts, model=model, **functions)


def _check_scheme(scheme: Scheme) -> None:
    """Refuses what needs the blocks or the tables of Flax, which a graph has lost."""
    words = [term_name(x) for _, x in iter_strategies(scheme, Pipeline, Rows)]
    words += ["remat"] * (scheme.train.remat != "none")
    if words:
        raise ValueError(
            f"`{words[0]}` cannot split a PyTorch model into its layers{NOT_BUILT}: "
            "save memory with `zero`, `accumulate` or `offload = optimizer`"
        )


def convert_for_inference(
    scheme: Scheme, model: Any, *, has_own_data: bool, has_user_loss: bool
) -> GraphModule:
    """Returns a PyTorch module as it takes the examples of `predict`."""
    from diamond.runtime.tasks.torch_parts import convert_module

    has_images = not has_own_data and _has_images(scheme)
    return convert_module(
        model, 0, has_images=has_images, wants_logits=not has_user_loss
    )


def _has_images(scheme: Scheme) -> bool:
    """Whether `x` has its channels last, where PyTorch expects them first."""
    return isinstance(scheme.data, Digits | Images)
