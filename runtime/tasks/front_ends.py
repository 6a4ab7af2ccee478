"""Tells a user's PyTorch parts from JAX's, and imports torch only for the former."""

import importlib.util
import sys
from collections.abc import Mapping
from typing import Any

from diamond.dsl.vocabulary.data import Digits, Images
from diamond.dsl.vocabulary.imported import GRAPH_FILE
from diamond.dsl.vocabulary.plugins import PluginModel
from diamond.dsl.vocabulary.scheme import Scheme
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


def convert_for_training(
    scheme: Scheme, model: Any, loss: Any, optimizer: Any
) -> tuple[Any, Any]:
    """Returns the model and the loss for JAX."""
    if hasattr(optimizer, "param_groups"):
        raise ValueError(
            "an optimizer of PyTorch cannot be compiled: name one in the scheme, as in "
            "`train { optimizer = adamw(lr = 1e-3) }`"
        )
    if not is_torch_module(model) and not is_torch_module(loss):
        return model, loss
    from diamond.runtime.tasks import torch_parts

    has_images = is_torch_module(model) and _has_images(scheme)
    if is_torch_module(model):
        torch_parts.warn_of_mode(model)
        model = torch_parts.convert_module(
            model,
            scheme.train.seed,
            has_images=has_images and loss is None,
            wants_logits=loss is None or is_torch_module(loss),
        )
    if loss is not None:
        loss = torch_parts.TorchLoss(loss, has_images=has_images)
    return model, loss


def convert_for_inference(scheme: Scheme, model: Any, *, has_user_loss: bool) -> Any:
    """Returns the model for JAX."""
    if not is_torch_module(model):
        return model
    from diamond.runtime.tasks.torch_parts import convert_module

    return convert_module(
        model, 0, has_images=_has_images(scheme), wants_logits=not has_user_loss
    )


def _has_images(scheme: Scheme) -> bool:
    """Whether `x` has its channels last, where PyTorch expects them first."""
    return isinstance(scheme.data, Digits | Images)
