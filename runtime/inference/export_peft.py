"""Exports trained LoRA adapters in the format of Hugging Face's `peft`.

`peft` wraps each adapted layer, and adds the adapter's output to the layer's. Any other
layer that the run has changed is saved whole, as one of its `modules_to_save`. The
layers of an imported model are named by their full paths, so an encoder's `q_proj` gets
no adapter. `write_adapter` converts the factors of the built-in transformer.
"""

import contextlib
from dataclasses import replace
from pathlib import Path

from diamond.dsl.check.pretrained_files import find_missing_weights
from diamond.dsl.vocabulary.external_models.hugging_face import read_config
from diamond.dsl.vocabulary.external_models.imported import DOWNLOAD_FOLDER, KEPT_FOLDER
from diamond.dsl.vocabulary.external_models.quantization import QUANTIZATION
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.queries.groups import find_group
from diamond.runtime.base.weights.lazy import Weights
from diamond.runtime.core.models.token_rows import find_tables
from diamond.runtime.extensions.external_models.graphs.graph import (
    GraphModel,
    iter_refs,
)
from diamond.runtime.extensions.external_models.imported.folder import read_folder
from diamond.runtime.extensions.external_models.imported.layout import read_layout
from diamond.runtime.extensions.external_models.imported.open import read_graph
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    HEAD,
    PEFT_PREFIX,
    ROWS_SUFFIX,
    name_hub_base,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face_params import (
    map_params,
)
from diamond.runtime.extensions.external_models.pretrained.omitted import find_imported
from diamond.runtime.failures import DataError
from diamond.runtime.inference.export_target import read_origin
from diamond.runtime.inference.merging import convert_weights
from diamond.runtime.inference.trained_run import TrainedRun

# A plain layer passes its weight to one of these operators.
_LAYER_CALLS = "linear.", "addmm.", "permute.", "convolution."
# These arguments of `str.replace` turn a bare decoder's path into its wrapper's.
_WRAPPING = "model.", "model.language_model.", 1
_NF4 = "transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type='nf4')"
_WAY_OUT = "write a .safetensors file, or export the merged model"


def convert_adapters(run: TrainedRun, tensors: Weights) -> tuple[Weights, Weights]:
    """Returns the tensors for `peft`, and the settings that name their layers.

    `tensors` are the run's, with the adapters apart and with the integers.

    Raises:
        ValueError: If `peft` cannot express what the run has trained.
    """
    train = run.scheme.train
    model = read_graph(kept := run.directory / KEPT_FOLDER)
    if train.pretrained or read_folder(kept).library == "timm":
        raise ValueError(f"`peft` is not for timm or with `pretrained`: {_WAY_OUT}")
    adapted = {k.removesuffix(".adapter.a") for k in tensors if ".adapter.a" in k}
    whole = _find_whole_layers(run, model, adapted)
    merged = convert_weights(tensors, train)
    result: Weights = {}
    for name, spec in model.tensors.items():
        for key in (name, *spec.aliases):
            layer = key.rpartition(".")[0]
            # `peft` can replace only a layer that has no others inside it. A served run
            # may also have left a layer's frozen tensors to the download.
            is_inside = any(layer.startswith(x and f"{x}.") for x in whole)
            if is_inside or (layer in whole and name not in merged) or adapted <= whole:
                fact = f"`peft` cannot hold what was trained at or around {layer!a}"
                raise ValueError(f"{fact}: {_WAY_OUT}")
            result |= {key: merged[name]} if layer in whole else {}
    roles = {layer: model.tensors[f"{layer}.weight"].role for layer in adapted - whole}
    for layer, role in roles.items():
        a, b = (tensors[f"{layer}.adapter.{x}"] for x in "ab")
        a, b = (b.T, a.T) if role == "transposed" else (a, b)
        result[f"{layer}.lora_A.weight"] = a
        # The second factor of a convolution is a convolution of size one.
        result[f"{layer}.lora_B.weight"] = b.reshape(b.shape + (1,) * (a.ndim - 2))
    for name, (table, _) in find_tables(tensors).items():
        for key in (table, *model.tensors[table].aliases):
            # `peft` finds a tied head by itself.
            is_tied_head = key == HEAD and model.tensors[table].aliases
            if (layer := key.removesuffix(".weight")) not in whole and not is_tied_head:
                result[f"{layer}{ROWS_SUFFIX}"] = tensors[name]
    # Some wrappers are imported as their bare decoder, whose layers have shorter paths.
    # `peft` does not convert between the two, and goes on without the adapters that it
    # cannot place. So each layer is written under both paths, and either class works.
    renamed = ((k, x) for k, x in read_layout(kept).tensors.items() if x.names != [k])
    if any(recipe.names == [name.replace(*_WRAPPING)] for name, recipe in renamed):
        result |= {name.replace(*_WRAPPING): x for name, x in result.items()}
    targets = {key.partition(".lora_")[0] for key in result if ".lora_" in key}
    return {f"{PEFT_PREFIX}{name}": x for name, x in result.items()}, {
        # For a classifier, a task would make `peft` expect a head, trained or not.
        "task_type": "CAUSAL_LM" if read_folder(kept).task == "language" else None,
        "base_model_name_or_path": _find_download(run),
        **name_hub_base(run.scheme),
        "target_modules": sorted(targets),
        "modules_to_save": None,  # `write_peft` lists any.
        "fan_in_fan_out": "transposed" in roles.values(),
    }


def split_built_in(run: TrainedRun, tensors: Weights) -> tuple[Weights, Weights]:
    """Returns a transformer's factors, and all else that is trained as `peft` names it.

    A layer that is saved whole includes its adapter.

    Raises:
        ValueError: If `peft` cannot express what the run has trained.
    """
    train = run.scheme.train
    model = run.scheme.model
    assert isinstance(model, Transformer)
    vocabulary = 2  # A served run may lack both tables, whose size is then not needed.
    for name, dim in (("embed", 0), ("head.kernel", 1)):
        if name in tensors:
            vocabulary = tensors[name].shape[dim]
    mappings = {x.name: x for x in map_params(replace(model, vocabulary=vocabulary))}
    trained = (x for x in mappings if not find_group(train, x.replace(".", "/")).frozen)
    whole = {name.rsplit(".", 1)[0] for name in trained}
    factors = {
        name: tensor
        for name, tensor in tensors.items()
        if ".adapter." in name and name.partition(".adapter.")[0] not in whole
    }
    merged = convert_weights(tensors, train)
    rows = {table: tensors[name] for name, (table, _) in find_tables(tensors).items()}
    extras: Weights = {}
    for name, mapping in mappings.items():
        if (layer := name.rsplit(".", 1)[0]) in whole:
            # `transformers` fuses and renames a mixture. A served run may have left a
            # layer's frozen tensors to the download.
            if (model.experts and ".mlp." in name) or name not in merged or not factors:
                fact = f"`peft` cannot hold `{layer}`, which was trained whole"
                raise ValueError(f"{fact}: {_WAY_OUT}")
            extras |= mapping.to_hf(merged[name])
        elif name in rows:
            extras[mapping.hf_names[0].removesuffix(".weight") + ROWS_SUFFIX] = rows[
                name
            ]
    if model.tied and "embed" in whole:  # `peft` unties a layer that it replaces.
        extras[HEAD] = merged["embed"]
    return factors, {f"{PEFT_PREFIX}{name}": x for name, x in extras.items()}


def find_pretrained(run: TrainedRun) -> str | None:
    """Returns the path of `pretrained`, or None if this machine lacks its weights."""
    name = run.scheme.train.pretrained
    origin = read_origin(run).get("path")
    if name is None or not isinstance(origin, str):
        return name
    # A served run has recorded the coordinator's folder.
    roots = Path.cwd(), *run.directory.resolve().parents
    for path in (Path(origin), *(root / name for root in roots)):
        with contextlib.suppress(OSError):
            if not find_missing_weights(path):
                return str(path)
    return None


def _find_whole_layers(run: TrainedRun, model: GraphModel, lora: set[str]) -> set[str]:
    """Returns the changed layers that no adapter of `peft` can express.

    `lora` names the layers that have adapters in the run.
    """
    # `peft` would ignore an adapter whose weight the model reads without calling its
    # layer. It also factors a grouped convolution differently, and shares no adapter.
    unusual = {name for name, spec in model.tensors.items() if spec.aliases}
    for node in model.graphs["eval"].nodes:
        if not node.op.startswith(_LAYER_CALLS) or node.args.get("groups", 1) != 1:
            unusual.update(ref.key for ref in iter_refs(node.args))
    names = {*model.graphs["train"].updates} | unusual & {f"{x}.weight" for x in lora}
    for name, spec in model.tensors.items():
        group = find_group(run.scheme.train, name.replace(".", "/"))
        if name in names or (spec.kind == "parameter" and not group.frozen):
            names |= {name, *spec.aliases}
    return {name.rpartition(".")[0] for name in names}


def _find_download(run: TrainedRun) -> str | None:
    """Returns the path of the run's download, or None, as at most coordinators."""
    try:
        download = find_imported(run.scheme, run.directory) / DOWNLOAD_FOLDER
    except DataError:
        return None
    return str(download) if download.is_dir() else None


def explain_loading(run: TrainedRun, settings: Weights, to: str) -> str:
    """Returns the Python that loads the adapters in `to`, which have `settings`."""
    folder = read_folder(run.directory / KEPT_FOLDER)
    config = read_config(folder.path)
    # The config may come from a stranger, and the user will run these lines.
    name = "".join(filter(str.isidentifier, config.get("architectures", ())))
    options = repr(settings["base_model_name_or_path"] or "MODEL")
    if revision := settings.get("revision"):
        options += f", revision={revision!r}"
    # The adapters suit the rounded base, but a quantized download keeps its own format.
    is_nf4 = run.scheme.train.adapt and run.scheme.train.adapt.base == "nf4"
    is_quantized = read_layout(folder.path).config.get(QUANTIZATION)
    if folder.task == "language" and is_nf4 and not is_quantized:
        options += f", quantization_config={_NF4}"
    if folder.task != "language":
        options += f", num_labels={folder.classes}, ignore_mismatched_sizes=True"
        if isinstance(padding := config.get("pad_token_id"), int):
            options += f", pad_token_id={padding}"
    layers = settings["target_modules"]
    is_twice = any(x.replace(*_WRAPPING) in layers for x in layers if "model." in x)
    hint = " (they fit two classes, so `peft` warns of the other's keys)" * is_twice
    base = f"to load them{hint}:\n  base = transformers.{name}.from_pretrained"
    return f"{base}({options})\n  model = peft.PeftModel.from_pretrained(base, {to!r})"
