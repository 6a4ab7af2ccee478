"""Recognizes a user's PyTorch model or loss, and converts it for training in JAX.

A user may give Diamond a Flax module, a PyTorch module, or a model that `diamondc
import` has converted, with a loss written in either library. The PyTorch parts are
wrapped by `torch_parts.py`, and the others pass through unchanged. PyTorch is optional
and slow to import, so it is imported only where a part may need it.
"""

import dis
import functools
import inspect
import re
import sys
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

import jax
import numpy as np
from flax import nnx

from diamond.dsl.check.imported import check_has_blocks, check_rows
from diamond.dsl.legality.finding import format_names, raise_findings
from diamond.dsl.vocabulary.data import Digits, Images
from diamond.dsl.vocabulary.external_models.imported import GRAPH_FILE
from diamond.dsl.vocabulary.queries.groups import find_group, is_target
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.base.console.user_warnings import warn_user
from diamond.runtime.core.data.python.user_arrays import FORMS
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.extensions.external_models.graphs.graph_file import format_model
from diamond.runtime.extensions.external_models.graphs.module import GraphModule
from diamond.runtime.extensions.external_models.imported.model import ImportedModel

# A run's `inputs.json` has the modes of a PyTorch module's layers under this key.
MODES = "modes"


def is_torch_module(value: object) -> bool:
    """Returns whether a value is a `torch.nn.Module`, without importing PyTorch."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.nn.Module)


def collect_model_files(model: object) -> Mapping[str, bytes]:
    """Returns the files of a PyTorch model, such as its graph, that a run stores."""
    if isinstance(model, GraphModule):
        return {GRAPH_FILE: format_model(model.graph_model)}
    return model.files if isinstance(model, ImportedModel) else {}


def collect_modes(model: object) -> dict[str, Any]:
    """Returns what `inputs.json` keeps of the modes of a PyTorch module's layers.

    That is nothing if all are training and none is folded (`graphs/torch_modes.py`).
    """
    modes = getattr(getattr(model, "graph_model", None), "modes", {})
    return {MODES: modes} if any(modes.values()) else {}


def describe_weights(model: object) -> dict[str, str]:
    """Returns a checksum of a PyTorch module's weights, for processes to compare.

    PyTorch seeds each process at random by default, so the processes of a run may start
    from different weights, which the comparison detects. The checksum covers all
    values, since one host may also have loaded a damaged copy of pretrained weights.
    """
    if not isinstance(model, GraphModule):
        return {}
    digest = 0
    for array in jax.tree.leaves(nnx.state(model, nnx.Param)):
        digest = zlib.crc32(np.asarray(array).tobytes(), digest)
    return {"the initial weights (see `torch.manual_seed`)": f"{digest:08x}"}


def convert_for_training(
    scheme: Scheme, parts: UserParts, has_own_data: bool
) -> UserParts:
    """Returns the user's `parts`, with a PyTorch model or loss wrapped for JAX.

    Images that Diamond reads have their channels last, and are transposed for a PyTorch
    module, which expects them first. `has_own_data` says that the user passes the data
    from Python instead, in which case nothing is transposed.

    Raises:
        ValueError: If the scheme cannot train a PyTorch model.
    """
    model: Any = parts.model
    loss = parts.loss
    is_live, is_imported = is_torch_module(model), isinstance(model, ImportedModel)
    if is_live or is_imported:
        _check_scheme(scheme, model)
    is_torch_loss = is_torch_module(loss)
    if (is_live or is_imported) and loss is not None and not is_torch_loss:
        # Whether the loss is written in PyTorch or in JAX is decided by the packages
        # that its code names. Calling the loss on JAX's arrays to see whether it fails
        # would not settle this: a method such as `.var()` exists in both libraries, so
        # PyTorch code could run and silently give other results. If the code names both
        # or neither, the loss counts as PyTorch for a `torch.nn.Module`, and as JAX for
        # a model of `diamondc import`.
        packages = _list_packages(loss)
        uses_jax = not packages.isdisjoint(("jax", "optax", "flax"))
        is_torch_loss = is_live if uses_jax == ("torch" in packages) else not uses_jax
    if is_imported:
        _warn_of_unadapted(model.graph_model.tensors, scheme.train)
    if not (is_live or is_torch_loss):
        return parts
    from diamond.runtime.extensions.external_models import torch_parts

    has_images = is_live and not has_own_data and _has_images(scheme)
    source = _unwrap(model) if is_live else None
    if is_live:
        if not any(layer.training for layer in model.modules()):
            warn_user(
                f"`{type(source).__name__}` is in evaluation mode, so it trains "
                "without dropout and with fixed batch statistics: pass `model.train()`"
            )
        model = torch_parts.convert_module(
            source,
            scheme.train.seed,
            has_images=has_images and not is_torch_loss,
            wants_logits=loss is None or is_torch_module(loss),
        )
        _warn_of_unadapted(model.graph_model.tensors, scheme.train)
    functions: dict[str, Any] = {
        name: torch_parts.convert_loss(
            function,
            source,
            has_images=has_images,
            is_private=scheme.train.privacy is not None,
        )
        for name, function in (("loss", loss), ("forward", parts.forward))
        if is_torch_loss and function is not None
    }
    return replace(parts, model=model, **functions)


def _warn_of_unadapted(names: Iterable[str], train: Train) -> None:
    """Warns of matrices that LoRA leaves frozen, although it targets their layer.

    An adapter attaches to a layer's `weight`. PyTorch's attention and recurrent layers
    have several matrices under other names.
    """
    if train.adapt is None:
        return
    missed, targets = [], train.adapt.targets or ["*"]
    for path in (name.replace(".", "/") for name in names):
        if match := re.fullmatch(r"(.*/|)(\w+_proj_weight|weight_[ih]h\w*)", path):
            layers = match[1], f"{match[1]}out_proj/"
            is_meant = any(is_target(layer, targets) for layer in layers)
            missed += [path] * (is_meant and not find_group(train, path).paths)
    if missed:
        name = missed[0].rpartition("/")[2]
        warn_user(
            "`lora` cannot adapt the queries, keys and values of `MultiheadAttention`, "
            f"or a recurrent layer, so it freezes {format_names(missed)}: to train "
            f'them whole, add `groups = [group(paths = ["*{name}"])]`'
        )


def _list_packages(function: Any) -> set[str]:
    """Returns the packages that a function's own code imports, or names a member of."""
    while isinstance(function := inspect.unwrap(function), functools.partial):
        function = function.func
    function = function if inspect.isroutine(function) else function.__call__
    values = list(inspect.getclosurevars(function).nonlocals.values())
    names, steps = [], list(dis.get_instructions(function))
    for step in steps:
        # A comprehension or inner function has code of its own.
        if inspect.iscode(step.argval):
            steps += dis.get_instructions(step.argval)
        elif step.opname == "LOAD_GLOBAL":
            values.append(function.__globals__.get(step.argval))
        elif step.opname == "IMPORT_NAME":
            names.append(step.argval)
    names += [module.__name__ for module in map(inspect.getmodule, values) if module]
    return {name.partition(".")[0] for name in names}


def _unwrap(module: Any) -> Any:
    return getattr(module, "_orig_mod", module)  # This undoes `torch.compile`.


def _check_scheme(scheme: Scheme, model: Any) -> None:
    """Refuses `rows`, and the settings that need blocks if the model has none."""
    if is_imported := isinstance(model, ImportedModel):
        name, blocks = model.folder, model.graph_model.blocks
    else:
        from diamond.runtime.extensions.external_models.graphs.torch_blocks import (
            find_blocks,
        )

        name, blocks = type(_unwrap(model)).__name__, find_blocks(model)
    raise_findings(check_rows(scheme))
    raise_findings(() if blocks else check_has_blocks(scheme, name, is_imported))


def convert_for_inference(
    scheme: Scheme,
    model: Any,
    inputs: Mapping[str, Any],
    *,
    has_user_loss: bool,
    has_modes: bool,
) -> GraphModule:
    """Wraps a PyTorch module so that it takes the examples of `predict`.

    `inputs` is the content of the run's `inputs.json`. Unless the run `has_modes`
    of its layers there, the module is taken as it is.
    """
    from diamond.runtime.extensions.external_models.graphs.torch_modes import (
        describe_modes,
    )
    from diamond.runtime.extensions.external_models.torch_parts import convert_module

    modes = inputs.get(MODES, {} if has_modes else None)
    if modes is None and (merged := describe_modes(_unwrap(model))["merged"]):
        warn_user(
            f"the adapter is merged in {format_names(merged)}, and this run of an "
            "earlier release does not record whether it was in training: if it was "
            "not, the outputs are wrong, so pass the module as it was for training"
        )
    return convert_module(
        _unwrap(model),
        0,
        has_images=FORMS not in inputs and _has_images(scheme),
        wants_logits=not has_user_loss,
        trained_modes=modes,
    )


def _has_images(scheme: Scheme) -> bool:
    """Whether `x` has its channels last, where PyTorch expects them first."""
    return isinstance(scheme.data, Digits | Images)
