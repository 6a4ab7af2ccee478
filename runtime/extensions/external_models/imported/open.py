"""Opens a model that `diamondc import` has converted, and loads its weights.

A scheme, the user's declaration of a run, names the converted folder with `model
imported`. The folder holds the model's graph of operators, its weights, and its
preprocessing. A run keeps a copy of the folder without the weights, and `read_graph`
can read the graph from that copy too.
"""

import functools
import json
from dataclasses import replace
from pathlib import Path

import jax.numpy as jnp

from diamond.compiler.step.task import Task
from diamond.dsl.diagnostics.diagnostic import NOT_BUILT
from diamond.dsl.legality.finding import format_names
from diamond.dsl.vocabulary.external_models.hugging_face import SINGLE_FILE
from diamond.dsl.vocabulary.external_models.imported import GRAPH_FILE, get_folder
from diamond.dsl.vocabulary.queries.groups import find_group
from diamond.dsl.vocabulary.scheme import Scheme
from diamond.dsl.vocabulary.training import Train
from diamond.runtime.base.weights.lazy import Weights
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.extensions.external_models.graphs.graph import GraphModel
from diamond.runtime.extensions.external_models.graphs.graph_file import parse_model
from diamond.runtime.extensions.external_models.graphs.module import GraphModule
from diamond.runtime.extensions.external_models.imported.download import (
    Download,
    open_weights,
)
from diamond.runtime.extensions.external_models.imported.folder import (
    list_model_files,
    read_file,
    read_folder,
)
from diamond.runtime.extensions.external_models.imported.layout import read_layout
from diamond.runtime.extensions.external_models.imported.model import ImportedModel
from diamond.runtime.extensions.external_models.pretrained.adapter_start import (
    start_adapters,
)
from diamond.runtime.extensions.external_models.pretrained.start import (
    read_pretrained,
    start_from_weights,
)
from diamond.runtime.failures import DataError, InvalidSchemeError, as_data_error

# JAX caches traces by the identity of a graph. The parsed graph is cached too, so that
# the many runs of `diamondc sweep` or `diamondc plan` get the same object and share its
# traces.
_parse_graph = functools.lru_cache(maxsize=2)(parse_model)


def start_model(
    task: Task, model: object, scheme: Scheme, options: ReadOptions
) -> Task:
    """Returns a task that starts from pretrained weights, for any kind of model.

    An imported model starts from its folder's weights, unless the scheme's setting
    `train.pretrained` names other weights, under the published names or the graph's.
    The scheme may exclude some parameters from loading, such as a new output layer. In
    a Flax model, those start at random. A graph has no code to initialize them, so they
    start from their values in the imported folder.
    """
    if not isinstance(model, ImportedModel | GraphModule):
        return start_from_weights(task, scheme, options)
    specs = model.graph_model.tensors
    # A PyTorch `state_dict` also holds integer tensors, and repeats shared tensors
    # under each name. Neither kind is a parameter, so their names are collected in
    # `spare`, which the loader ignores.
    spare = {name for name, spec in specs.items() if spec.value is not None}
    spare.update(*(spec.aliases for spec in specs.values()))
    adapt = functools.partial(start_adapters, scheme, options, specs)
    if not isinstance(model, ImportedModel):
        return start_from_weights(task, scheme, options, spare, adapt=adapt)
    path, layout = options.root / model.folder, model.layout
    initial = open_weights(path, options.root, options.log)

    def read_other(root: Path, name: str) -> Weights:
        return layout.rename(read_pretrained(root, name), specs)

    if scheme.train.pretrained:
        return start_from_weights(
            task, scheme, options, spare, initial, read_other, adapt
        )
    if not (options.may_lack_shards or options.lacks_weights):
        Download(path, layout).require(layout.list_files(specs))
    scheme = replace(scheme, train=Train(pretrained=model.folder))
    return start_from_weights(
        task, scheme, options, spare, initial, lambda *_: initial, adapt
    )


def read_graph(folder: Path) -> GraphModel:
    """Reads a folder's graph, or raises `DataError`."""
    data = read_file(folder, GRAPH_FILE)
    with as_data_error(f"{folder / GRAPH_FILE} cannot be read", (ValueError,)):
        return _parse_graph(data)


def open_imported(scheme: Scheme, root: Path) -> ImportedModel | None:
    """Reads and checks the folder of a scheme's model, if that is imported.

    The files of its download are not opened, so any of them may be missing.

    Raises:
        DataError: If a file is missing, unsafe or corrupt.
        InvalidSchemeError: If the scheme asks to reinitialize pretrained weights, or to
            freeze a new output layer.
    """
    if (folder := get_folder(scheme.model)) is None:
        return None
    listing, path = list_model_files(root, folder), root / folder
    about, graph = read_folder(path), read_graph(path)
    files = about.read_files(name for name in listing if name != SINGLE_FILE)
    weights = read_tensors(path / SINGLE_FILE)
    # Compare the graph's shapes with the stored weights before any module is built, so
    # that a small file cannot make Diamond allocate huge tensors.
    wanted = {(k, x.shape, True) for k, x in graph.tensors.items() if x.value is None}
    found = {
        (k, x.shape, jnp.issubdtype(x.dtype, jnp.floating)) for k, x in weights.items()
    }
    layout = read_layout(path)
    found |= {(k, x.shape, True) for k, x in layout.tensors.items()}
    if wrong := sorted({ascii(name)[1:-1] for name, *_ in wanted ^ found}):
        raise DataError(
            f"the weights in `{folder}` do not match its graph in {format_names(wrong)}"
            ": run `diamondc import` again"
        )
    model = ImportedModel(folder, listing, files, graph, about, layout)
    _check_groups(model, scheme.train)
    return model


def _check_groups(model: ImportedModel, train: Train) -> None:
    """Refuses to reinitialize pretrained weights, or to freeze a new output layer.

    The setting `train.groups` selects parameters by name, and may mark them as `anew`,
    which reinitializes them, or as `frozen`.
    """
    names = model.graph_model.tensors
    groups = {name: find_group(train, name.replace(".", "/")) for name in names}
    new = [name for name in model.about.new if name in groups]
    if trained := [name for name, x in groups.items() if x.anew and name not in new]:
        raise InvalidSchemeError(
            f"`anew` for {format_names(trained)}{NOT_BUILT}, since a graph has no "
            "initializers: get a new head with `diamondc import --classes N`"
        )
    random = [name for name in new if groups[name].anew or not train.pretrained]
    if frozen := [name.replace(".", "/") for name in random if groups[name].frozen]:
        raise InvalidSchemeError(
            f"the new head of `{model.folder}` would stay frozen at random values: "
            f"train it with `groups = [group(paths = {json.dumps(frozen)})]` in "
            "`train`, before any other group"
        )
