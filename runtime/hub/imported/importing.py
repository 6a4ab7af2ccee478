"""Implements `diamondc import`, which converts a PyTorch model so that JAX runs it.

The source is a folder that `transformers` or timm has saved. The import takes these
steps:

1. It makes a scratch directory with symbolic links to the source's weights, configs and
   tokenizer. The library loads from there, and so sees no pickles and no code, which
   could run when they are loaded.
2. It loads the model, and traces it into graphs of operators.
3. It writes the graphs, the weights and the preprocessing to a new folder.
4. It reads that folder back, and compares the graph's logits with PyTorch's.

The new folder is moved into place only if the logits agree.
"""

import contextlib
import os
import re
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import numpy as np

from diamond.dsl.check.pretrained_files import advise_download, find_missing_weights
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.legality.finding import format_names
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.hub import imported
from diamond.dsl.vocabulary.hub.hugging_face import CONFIG, SINGLE_FILE, read_config
from diamond.dsl.vocabulary.hub.quantization import QUANTIZATION, find_format
from diamond.runtime.data.dataset import LogFn
from diamond.runtime.failures import SetupError, as_data_error, format_reason
from diamond.runtime.hub.graphs.graph import GraphModel, Input, Ref, describe_array
from diamond.runtime.hub.graphs.graph_file import format_model
from diamond.runtime.hub.graphs.interpreter import run_graph
from diamond.runtime.hub.graphs.pieces import cut_pieces, describe_blocks
from diamond.runtime.hub.imported import stored_codes
from diamond.runtime.hub.imported.folder import digest_model
from diamond.runtime.hub.imported.open import open_imported
from diamond.runtime.hub.pretrained.hugging_face import (
    format_json,
    parse_json_without_code,
)
from diamond.runtime.storage.files import rename
from diamond.runtime.system.extras import format_extra_command
from diamond.runtime.system.notes import as_warning
from diamond.runtime.weights import downloads, safetensors

METADATA = {"writer": "diamondc import"}
# The graph's logits may differ from PyTorch's by this fraction of the largest logit.
# Rounding errors stay far below it, and a wrong graph lies far above.
TOLERANCE = 1e-3
READ_ENDINGS = (".safetensors", ".json", ".txt", ".model", ".jinja")


def import_folder(folder: Path, to: Path, log: LogFn, **sizes: int | None) -> str:
    """Converts the model in `folder`, and writes the result to the folder `to`.

    `sizes` are the command's options `classes`, `size` and `length`. The result is an
    example of a scheme's `data` block that suits the model.

    Raises:
        SetupError: If a library is missing, or the model cannot be converted.
    """
    os.environ["HF_HUB_OFFLINE"] = os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
    try:
        target = to.resolve()
        _check_folders(folder, target)
        target.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(".partial", dir=target.parent) as scratch:
            view, new = Path(scratch, "source"), Path(scratch, "new")
            _link_data_files(folder, view)
            new.mkdir()
            data = _convert(view, new, log, sizes)
            # The conversion may take minutes, during which someone may have put files
            # into the target.
            _check_folders(folder, target)
            if target.exists():
                rename(target, Path(scratch, "old"))
            rename(new, target)
    except ModuleNotFoundError as error:
        advice = f"install it with `{format_extra_command('import')}`"
        raise SetupError(f"`import` needs {error.name}: {advice}") from error
    # For a folder that they did not expect, `transformers` and timm may raise any kind
    # of exception.
    except Exception as error:
        reason = re.sub(r"/\S+\.partial/source", folder.name, format_reason(error))
        raise SetupError(f"cannot import {folder} to {to}: {reason}") from error
    return data


def _check_folders(folder: Path, target: Path) -> None:
    """Refuses a source without usable weights, and a target that is unsafe to replace.

    The target may hold only the files of an earlier import.
    """
    if advice := advise_download(str(folder), Path()):
        raise ValueError(f"it does not exist: {advice}")
    if (folder / "adapter_config.json").exists():
        raise ValueError("it has an adapter: merge that with `merge_and_unload` first")
    if problem := find_missing_weights(folder):
        raise ValueError(f"it {problem}")
    if not (folder / CONFIG).is_file():
        raise ValueError(f"it has no `{CONFIG}`, which describes the architecture")
    # A large model has an index file, which lists its files of weights. `read_tensors`
    # is called only as a check: it raises an error if the index lists anything but
    # safetensors files in the folder.
    safetensors.read_tensors(folder)
    old = target / SINGLE_FILE
    metadata = old.is_file() and safetensors.read_metadata(old)
    own = imported.MAX_FILE_BYTES if metadata == METADATA else {}
    if others := sorted({path.name for path in target.glob("*")}.difference(own)):
        raise ValueError(f"no import wrote `{others[0]}` there: choose another `--to`")
    if target in (Path.cwd(), folder.resolve()):
        raise ValueError("that directory is in use: choose another `--to`")


def _link_data_files(folder: Path, view: Path) -> None:
    """Fills `view` with the folder's data files, for a library to load.

    Pickles and code are left out, and configs lose the settings that would fetch code.
    """
    view.mkdir()
    for path in filter(Path.is_file, folder.iterdir()):
        if path.name.endswith(CONFIG):
            with as_data_error(f"{path} is corrupt", (ValueError,)):
                settings = parse_json_without_code(path.read_bytes())
            (view / path.name).write_bytes(format_json(settings))
        elif path.suffix in READ_ENDINGS:
            (view / path.name).symlink_to(path.resolve())


def _trace(model: Any, function: Any, inputs: list[Input]) -> GraphModel:
    """Traces one block of each kind, or all blocks if the model does not allow that."""
    from diamond.runtime.hub.graphs import torch_blocks, tracing

    # Any error that is the model's own is raised again by the second trace.
    with contextlib.suppress(Exception):
        with torch_blocks.skip_repeats(model, function) as skipping:
            traced = tracing.trace_model(model, skipping, inputs)
        # The repeats had no tensors during the trace, so the model is described again.
        tensors = tracing.describe_tensors(model)
        return replace(traced, tensors=tensors, blocks=torch_blocks.find_blocks(model))
    return tracing.trace_model(model, function, inputs)


def _run_pieces(model: GraphModel, mode: str, x: Any, tensors: Any, run: Any) -> Any:
    """Returns a graph's logits, with one call of `run` for each block.

    Equal blocks are then compiled once, and JAX holds one block's weights at a time.
    """
    values = {Ref("tensor", name): tensor for name, tensor in tensors.items()}
    values[Ref("input", 0)] = x
    for piece in cut_pieces(model, model.graphs[mode]):
        prefix = piece.block and f"{piece.block}."
        own = {name: np.asarray(tensors[prefix + name]) for name in piece.tensors}
        inputs = [values[ref] for ref in piece.reads]
        outputs, _ = run(piece.graph, inputs, own, jax.random.key(0))
        values.update(zip(piece.writes, outputs, strict=True))
    return outputs[0]


def _convert(folder: Path, to: Path, log: LogFn, sizes: dict[str, Any]) -> str:
    """Writes and verifies the converted model, and returns a `data` block for it."""
    import torch

    from diamond.runtime.hub.graphs import tracing
    from diamond.runtime.hub.imported.library_models import load_model
    from diamond.runtime.hub.imported.router_ties import Selections

    config = read_config(folder)
    quantized = stored_codes.decode_folder(folder) if find_format(config) else {}
    # A fixed seed gives everyone who imports this model the same random weights in a
    # new output layer, and so the same digest of the folder, by which a site's policy
    # can allow the model.
    torch.manual_seed(0)
    model, preprocessing, (entry, call, x, data) = load_model(folder, to, log, **sizes)
    for name in {path.name for path in to.iterdir()} - imported.MAX_FILE_BYTES.keys():
        log(as_warning(f"`{name}` is left out, so an export will lack it"))
        (to / name).rename(folder / f"{name}.unused")
    if not sizes.get("classes") and (lost := quantized.keys() & preprocessing["new"]):
        raise ValueError(f"`{min(lost)}` does not fit `{CONFIG}`: download both again")
    if preprocessing["new"]:
        log(f"initialized anew: {format_names(preprocessing['new'])}")
    with torch.no_grad(), Selections() as selections:
        model.eval()
        expected = call(torch.tensor(x)).numpy()
    inputs = [describe_array(x[:2])]
    traced = _trace(model.train(), lambda x: [call(x)], inputs)
    if not all(graph.accepts([x]) for graph in traced.graphs.values()):
        raise ValueError("its code depends on the size of the batch")
    preprocessing |= {"format": imported.FORMAT, "classes": expected.shape[-1], **entry}
    preprocessing["blocks"] = describe_blocks(traced)
    if quantized:  # The config tells `lora` in which format to hold the weights.
        preprocessing["format"] = imported.QUANTIZED_FORMAT
        stored_codes.write_quantization(to, config[QUANTIZATION])
    (to / imported.PREPROCESSING_FILE).write_bytes(format_json(preprocessing))
    (to / imported.GRAPH_FILE).write_bytes(format_model(traced))
    # The weights are written without a copy, and freed before the graph runs, so that
    # memory holds them only once.
    weights = tracing.read_weights(model, copy=False)
    stored_codes.restore_codes(weights, traced.tensors, quantized)
    safetensors.write_tensors(to / SINGLE_FILE, weights, METADATA)
    weights.clear()
    for parameter in model.parameters():
        parameter.data = parameter.new_empty(0)

    opened = open_imported(Scheme("a", imported.Imported(".")), to)
    assert opened is not None
    stored = opened.graph_model
    tensors = {k: x.value for k, x in stored.tensors.items()}
    tensors |= downloads.read_weights(to / SINGLE_FILE)
    _run_pieces(stored, "train", x, tensors, run_graph.eval_shape)
    with jax.default_matmul_precision("highest"), selections.follow():
        logits = _run_pieces(stored, "eval", x, tensors, run_graph)
    difference = np.abs(np.asarray(logits) - expected).max()
    finding = f"the graph's logits differ from PyTorch's by {difference:.1e}"
    if not difference <= TOLERANCE * np.abs(expected).max():
        raise ValueError(finding)
    log(f"`{stored.name}` takes {stored.graphs['eval'].inputs[0]}, and {finding}")
    size = format_bytes(sum(size for size, _ in opened.listing.values()))
    log(f"size: {size}\ndigest: {digest_model(opened.listing)}")
    return str(data)
