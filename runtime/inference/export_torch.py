"""Completes the export of a PyTorch model, so that its own library can load it.

Diamond trains only float tensors, and holds a shared tensor once. PyTorch's
`state_dict` also has integer tensors, and every name of a shared tensor. `transformers`
and timm need their config files too. A run keeps the model's graph and those files,
from which this module restores what is missing.
"""

from diamond.dsl.vocabulary.external_models import imported
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG
from diamond.dsl.vocabulary.losses import (
    BinaryCrossEntropy,
    CrossEntropy,
    Huber,
    MeanSquaredError,
)
from diamond.runtime.base.storage.run_layout import RunDirectory
from diamond.runtime.base.weights.safetensors import Tensors
from diamond.runtime.core.checkpoints import CheckpointReader
from diamond.runtime.extensions.external_models.imported.folder import read_folder
from diamond.runtime.extensions.external_models.imported.open import read_graph
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    format_json,
    parse_json_without_code,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    decode_files,
)
from diamond.runtime.inference.trained_run import TrainedRun

# A classifier's `problem_type` tells `transformers` which loss trains it further, and
# whether a `pipeline` applies a softmax to its outputs, a sigmoid, or nothing.
_PROBLEM_TYPES: dict[type, str] = {
    CrossEntropy: "single_label_classification",
    BinaryCrossEntropy: "multi_label_classification",
    MeanSquaredError: "regression",
    Huber: "regression",
}


def complete_state(run: TrainedRun, tensors: Tensors, adapter: bool) -> set[str]:
    """Adds the integer tensors of a PyTorch model to `tensors`, in place.

    The other names of shared tensors are added too, unless only a LoRA `adapter` is
    exported. The function returns the names of the model's buffers, which is an empty
    set for a model that is not from PyTorch.
    """
    folder = run.directory / imported.KEPT_FOLDER
    if not (folder / imported.GRAPH_FILE).exists():
        return set()
    specs = read_graph(folder).tensors
    reader = CheckpointReader(RunDirectory(run.directory).checkpoints)
    saved = reader.load_arrays(run.step, ("variables/",))
    for name, spec in specs.items():
        if spec.value is not None:
            # An integer tensor that changes in training is a counter, such as a batch
            # norm's number of batches. The checkpoint has one value for each replica,
            # and the largest is exported. An integer tensor that never changes has its
            # value in the graph's file.
            counts = saved.get(f"variables/{name.replace('.', '/')}")
            value = spec.value if counts is None else counts.max()
            tensors[name] = value.astype(spec.value.dtype)
        tensors |= {alias: tensors[name] for alias in spec.aliases if not adapter}
    return {name for name, spec in specs.items() if spec.kind == "buffer"}


def collect_library_files(run: TrainedRun, tensors: Tensors) -> dict[str, bytes]:
    """Returns the files that `transformers` or timm needs beside the weights."""
    folder = read_folder(run.directory / imported.KEPT_FOLDER)
    files = folder.read_files(imported.LIBRARY_FILES)
    saved = run.read_preprocessing(is_required=False)
    # A run on conversations may have used its own chat template, which replaces the
    # model's.
    files |= decode_files(saved.get("pretrained", {}))
    # At a site of a federated run, these files came from the coordinator, which may be
    # another organization. So they are not trusted, and settings that would make the
    # library load code are dropped.
    configs = {k: parse_json_without_code(files[k]) for k in files if CONFIG in k}
    config = configs.setdefault(CONFIG, {})
    # A quantization config is dropped too, since it can make the library download and
    # run kernels.
    config.pop("quantization_config", None)
    names = [*map(str, saved.get("classes", ()))]
    # A loss from Python does not say what the outputs mean, so the config then stays.
    problem = not run.has_user_loss and _PROBLEM_TYPES.get(type(run.scheme.train.loss))
    if problem and (folder.library, folder.task) == ("transformers", "classification"):
        config["problem_type"] = problem
    # The one output of a binary classifier stands for the second of its two classes.
    if folder.classes == 1:
        names = names[1:]
    if len(names) == folder.classes and folder.library == "timm":
        config |= {"label_names": names, "label_descriptions": None}
    elif len(names) == folder.classes:
        config["id2label"] = dict(enumerate(names))
        config["label2id"] = {name: index for index, name in enumerate(names)}
    # The config states the type of the float weights. The first tensor has that type,
    # since `complete_state` adds the integer tensors at the end.
    config["dtype"] = next(iter(tensors.values())).dtype.name
    return files | {name: format_json(x) for name, x in configs.items()}
