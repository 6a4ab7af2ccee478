"""Implements `diamondc import`, which converts a PyTorch model so that JAX runs it.

The source is a folder that `transformers` or timm has saved. The import takes these
steps:

1. It makes a scratch directory with symbolic links to the source's weights, configs and
   tokenizer. The library loads from there, and so sees no pickles and no code, which
   could run when they are loaded.
2. It builds the model without its weights, and traces it into graphs of operators.
3. It writes the graphs to a new folder, and links the download's files there.
4. It reads that folder back, and compares the graph with PyTorch block by block.

The new folder is moved into place only if the logits agree.
"""

import importlib.util
import math
import os
import re
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
from threadpoolctl import threadpool_limits  # type: ignore[import-untyped]

from diamond.compiler.kernels.token_blocks import is_long
from diamond.dsl.check.pretrained_files import advise_download, find_missing_weights
from diamond.dsl.diagnostics.wording import format_bytes
from diamond.dsl.legality.finding import format_names
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.external_models import imported
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG, read_config
from diamond.dsl.vocabulary.external_models.names import HubModel
from diamond.dsl.vocabulary.external_models.quantization import find_format
from diamond.runtime.base.console.hazards import collect_hazards
from diamond.runtime.base.storage.files import rename
from diamond.runtime.base.system.extras import format_extra_command
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.base.weights import safetensors
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.extensions.external_models.file_names import is_weights_file
from diamond.runtime.extensions.external_models.graphs.graph import (
    GraphModel,
    describe_array,
    iter_refs,
)
from diamond.runtime.extensions.external_models.graphs.graph_file import format_model
from diamond.runtime.extensions.external_models.graphs.interpreter import run_graph
from diamond.runtime.extensions.external_models.graphs.operators.attention import (
    CAUSAL_ATTENTION,
)
from diamond.runtime.extensions.external_models.graphs.subgraphs import (
    describe_blocks,
    describe_cuts,
)
from diamond.runtime.extensions.external_models.hub.listing import LISTING_FILE
from diamond.runtime.extensions.external_models.imported import download
from diamond.runtime.extensions.external_models.imported.attention_masks import (
    trace_with_built_in_attention,
)
from diamond.runtime.extensions.external_models.imported.comparison import (
    Comparison,
    Repeat,
    confirm_repeats,
    list_repeats,
)
from diamond.runtime.extensions.external_models.imported.folder import digest_model
from diamond.runtime.extensions.external_models.imported.layout import Layout
from diamond.runtime.extensions.external_models.imported.open import (
    open_imported,
    read_graph,
)
from diamond.runtime.extensions.external_models.imported.sliced_weights import (
    SlicedWeights,
)
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    format_json,
    parse_json_without_code,
)
from diamond.runtime.failures import SetupError, as_data_error, format_reason

READ_ENDINGS = (".safetensors", ".json", ".txt", ".model", ".jinja")
# Multiplying so many tokens by a weight takes about as long as reading it.
SHORT_ROW = 32
# A short row needs a trace of its own, which takes as long as so many multiplications.
_LEAST_SAVING = 2**38


def import_from_hub(
    model: HubModel, to: Path, log: LogFn, **options: int | None
) -> str:
    """Works like `import_folder`, once it has fetched a model into the Hub's cache."""
    from diamond.runtime.extensions.external_models.hub.folder import fetch_small_files
    from diamond.runtime.extensions.external_models.hub.library import go_offline

    # These mistakes should not have to wait for hours of download.
    for library in ("torch", "transformers"):
        if importlib.util.find_spec(library) is None:
            raise _ask_for_library(library)
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch, model.repo)
        folder = fetch_small_files(model, path, log)
        with as_data_error(
            f"cannot import {model.repo} to {to}", (OSError, ValueError)
        ):
            _check_target(path, to.resolve())
            find_format(read_config(path))
        others = [name for name in folder.files if not is_weights_file(name)]
        folder.fetch([*others, *folder.list_weights()])
        (path / LISTING_FILE).unlink()  # The layout takes its place.
        go_offline()
        try:
            return import_folder(path, to, log, **options)
        except SetupError as error:
            raise SetupError(str(error).replace(f"{scratch}/", "")) from error


def _ask_for_library(name: str | None) -> SetupError:
    advice = f"install it with `{format_extra_command('import')}`"
    return SetupError(f"`import` needs {name}: {advice}")


def import_folder(folder: Path, to: Path, log: LogFn, **options: int | None) -> str:
    """Converts the model in `folder`, and writes the result to the folder `to`.

    `options` are the command's `classes`, `size`, `length` and `allow_missing`.
    The result is an example of a scheme's `data` block that suits the model.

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
            with collect_hazards() as hazards:
                data = _convert(folder, view, new, log, options)
            for hazard in hazards:
                log(as_warning(hazard.message))
            # The conversion may take minutes, during which someone may have put files
            # into the target.
            _check_folders(folder, target)
            if names := download.list_last_copies(target, new):
                raise ValueError(
                    f"its `download/` may have the only copy of {format_names(names)}: "
                    "move or delete that folder, or choose another `--to`"
                )
            if target.exists():
                rename(target, Path(scratch, "old"))
            rename(new, target)
    except ModuleNotFoundError as error:
        raise _ask_for_library(error.name) from error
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
    # Such a folder looks like a download whose weights all have to start at random.
    if all((folder / x).exists() for x in (imported.GRAPH_FILE, imported.LAYOUT_FILE)):
        published = folder / imported.DOWNLOAD_FOLDER
        raise ValueError(f"it is an import itself: import {published} instead")
    if problem := find_missing_weights(folder):
        raise ValueError(f"it {problem}")
    if not (folder / CONFIG).is_file():
        raise ValueError(f"it has no `{CONFIG}`, which describes the architecture")
    # A large model has an index file, which lists its files of weights. `read_tensors`
    # is called only as a check: it raises an error if the index lists anything but
    # safetensors files in the folder.
    safetensors.read_tensors(folder)
    _check_target(folder, target)


def _check_target(folder: Path, target: Path) -> None:
    if others := download.list_foreign(target):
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


def _drop_unread(
    model: GraphModel, layout: Layout, log: LogFn
) -> tuple[GraphModel, Layout]:
    """Leaves out the parts of a wrapper that text does not pass through."""
    nodes = [node for graph in model.graphs.values() for node in graph.nodes]
    read = {ref.key for ref in iter_refs([node.args for node in nodes])}
    read.update(*(graph.updates for graph in model.graphs.values()))
    blocks = tuple(filter({node.block for node in nodes}.__contains__, model.blocks))
    # A block that runs stays whole, so that it keeps the same tensors as its peers.
    inside = tuple(f"{block}." for block in blocks)
    kept = {k: x for k, x in model.tensors.items() if k in read or k.startswith(inside)}
    recipes = {k: x for k, x in layout.tensors.items() if k in kept}
    used = {name for x in recipes.values() for name in x.names}
    unused = {*layout.unused}.union(*(x.names for x in layout.tensors.values())) - used
    # The message names the download's outermost layers of which nothing is used.
    layers = {x for name in (*used, *layout.replaced) for x in _list_layers(name)}
    if parts := {min(own) for name in unused if (own := _list_layers(name) - layers)}:
        names = format_names(sorted(parts))
        log(f"the graph takes only text, and leaves {names} unchanged in `download/`")
    layout = layout._replace(tensors=recipes, unused=sorted(unused))
    return replace(model, tensors=kept, blocks=blocks), layout


def _list_layers(name: str) -> set[str]:
    """Returns a tensor's name, and those of all the layers that contain it."""
    return {name[:at] for at, letter in enumerate(f"{name}.") if letter == "."}


def _trace(model: Any, call: Any, x: Any, log: LogFn, *, packs: bool) -> GraphModel:
    """Traces `call` for inputs like `x`, with the built-in layers that suit it."""
    from diamond.runtime.extensions.external_models.graphs.tracing import (
        trace_distinct_blocks,
    )

    def trace() -> GraphModel:
        inputs = [describe_array(x[[0, 0]])]
        return trace_distinct_blocks(model.train(), lambda x: [call(x)], inputs, log)

    traced = trace_with_built_in_attention(trace) if packs else trace()
    operators = {node.op for node in traced.graphs["train"].nodes}
    if x.ndim == 2 and is_long(x.shape[1]) and CAUSAL_ATTENTION not in operators:
        warning = as_warning(
            f"`{traced.name}` cannot use the built-in attention, so its own will hold "
            "a score for each pair of tokens: if it does not fit, lower `--length`"
        )
        log(warning)
    return replace(traced, has_built_in_layers=True)


def _verify(
    loaded: Any,
    call: Any,
    x: Any,
    stored: GraphModel,
    weights: SlicedWeights,
    log: LogFn,
    *,
    packs: bool,
) -> tuple[str, int]:
    """Returns how far the logits differ from PyTorch's, and how many classes they have.

    Raises:
        ValueError: If the stored graph and weights are not those of the `loaded` model.
    """
    import torch

    from diamond.runtime.extensions.external_models.imported.weightless import (
        keep_in_step,
        stream_weights,
    )

    model = loaded.model

    def compare(
        graph: GraphModel, x: Any, skipped: Sequence[Repeat] = ()
    ) -> tuple[str, int]:
        comparison = Comparison(graph, weights, x, skipped)
        reading = stream_weights(model, loaded.weights, "comparing", log)
        with reading, keep_in_step(model, comparison):
            logits = call(torch.tensor(x)).numpy()
            return comparison.finish(logits), logits.shape[-1]

    repeats = list_repeats(stored) if x.ndim == 2 else []
    blocks = (stored.list_shapes(repeat.subgraph.block) for repeat in repeats)
    shapes = (shape for block in blocks for shape, _ in block.values())
    if sum(map(math.prod, shapes)) * (x.size - SHORT_ROW) > _LEAST_SAVING:
        try:
            short = x[:1, :SHORT_ROW]
            # A graph takes only one length.
            traced = _trace(model, call, short, no_log, packs=packs)
            log(f"comparing all blocks with PyTorch on {short.size} tokens")
            # Further threads would only spin while the next weights are read.
            with threadpool_limits(1, "blas"):
                compare(traced, short)
            log(f"comparing each kind of block on {x.shape[1]:,} tokens")
            return compare(stored, x, confirm_repeats(repeats, traced))
        # A right model may refuse a short row, or need a block that was skipped. So the
        # whole comparison decides. PyTorch raises `RuntimeError` for a wrong shape.
        except (ValueError, RuntimeError) as error:
            log(
                "all blocks need the full length, which takes longer, since the quick "
                f"comparison has failed: {format_reason(error)}"
            )
    log("comparing the graph with PyTorch")
    return compare(stored, x)


def _convert(source: Path, view: Path, to: Path, log: LogFn, options: Any) -> str:
    """Writes and verifies the converted model, and returns a `data` block for it."""
    import torch

    from diamond.runtime.extensions.external_models.imported.library_models import (
        load_model,
    )

    find_format(read_config(view))  # This refuses an unknown quantization.
    # A fixed seed gives everyone who imports this model the same random weights in a
    # new output layer, and so the same digest of the folder, by which a site's policy
    # can allow the model.
    torch.manual_seed(0)
    loaded, about, (entry, call, x, data) = load_model(view, to, log, **options)
    model, layout = loaded.model, loaded.layout
    # Diamond reads no other files of the library, and `download/` has their originals.
    for name in {path.name for path in to.iterdir()} - imported.MAX_FILE_BYTES.keys():
        (to / name).rename(view / f"{name}.unused")
    log(f"tracing `{type(model).__name__}`")
    packs = "packs" in entry.get("text", {})
    traced = _trace(model, call, x, log, packs=packs)
    if not all(graph.accepts([x]) for graph in traced.graphs.values()):
        raise ValueError("its code depends on the size of the batch")
    if loaded.is_wrapper:
        traced, layout = _drop_unread(traced, layout, log)
    if about["task"] == "language":
        # LoRA goes by roles. It must skip the short convolutions of linear attention,
        # since `peft` could not load such adapters.
        specs = [(k, x) for k, x in traced.tensors.items() if x.role == "matrix"]
        plain = {name: x._replace(role="") for name, x in specs if len(x.shape) > 2}
        traced = replace(traced, tensors={**traced.tensors, **plain})
    if new := sorted(loaded.new & traced.tensors.keys()):
        log(f"initialized anew: {format_names(new)}")
    (to / imported.GRAPH_FILE).write_bytes(format_model(traced))
    own = {name: x for name, x in loaded.own.items() if name in traced.tensors}
    download.write_weights(source, to, layout, own, log)

    stored = read_graph(to)
    weights = replace(loaded.weights, tensors=download.open_weights(to, verifies=False))
    # A graph with dropout cannot be compared, but JAX must at least accept it.
    if traced.graphs["train"] is not traced.graphs["eval"]:
        shapes: Any = {name: spec.value for name, spec in stored.tensors.items()}
        for name, tensor in weights.tensors.items():
            shapes[name] = jax.ShapeDtypeStruct(tensor.shape, "float32")
        run_graph.eval_shape(stored.graphs["train"], [x], shapes, jax.random.key(0))
    finding, classes = _verify(loaded, call, x, stored, weights, log, packs=packs)

    about["format"] = imported.LAYOUT_FORMAT if layout.tensors else imported.FORMAT
    about.update(new=new, classes=classes, blocks=describe_blocks(stored))
    (to / imported.PREPROCESSING_FILE).write_bytes(format_json(about | entry))
    opened = open_imported(Scheme("a", imported.Imported(".")), to)
    assert opened is not None
    log(f"`{stored.name}` takes {stored.graphs['eval'].inputs[0]}, and {finding}")
    log(describe_cuts(stored))
    files = *opened.listing.values(), *opened.layout.files.values()
    size = format_bytes(sum(size for size, _ in files))
    log(f"size: {size}\ndigest: {digest_model(opened.listing)}")
    return str(data)
