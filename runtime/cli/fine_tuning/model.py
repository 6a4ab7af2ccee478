"""Reads the size and limits of the pretrained model, without loading its weights.

The model is of a built-in family, already imported, or yet to be imported. Each case
becomes a `BaseModel`, whose size follows from its config, from its graph, or from the
sizes of its files. No weights are read.
"""

import contextlib
import math
import os
import shlex
import shutil
from dataclasses import dataclass
from pathlib import Path

from diamond.dsl.vocabulary import Transformer
from diamond.dsl.vocabulary.external_models.hugging_face import (
    CONFIG,
    read_config,
    read_settings,
)
from diamond.dsl.vocabulary.external_models.hugging_face_keys import (
    UnsupportedModelError,
)
from diamond.dsl.vocabulary.external_models.imported import GRAPH_FILE
from diamond.dsl.vocabulary.external_models.names import HubModel, is_hub_name
from diamond.dsl.vocabulary.external_models.quantization import find_format
from diamond.runtime.base.storage.files import to_local_path
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.extensions.external_models.pretrained.hugging_face_params import (
    map_params,
)
from diamond.runtime.failures import SetupError

CONTEXT = 2048  # Only long conversations call for longer rows.
MAX_CONTEXT = 8192
# These are the bytes of a weight, by the format of a download. Four bits have scales.
WEIGHT_BYTES = {None: 2, "fp8": 1, "nf4": 4.5 / 8, "mxfp4": 4.25 / 8}
_GENERATORS = ("ForCausalLM", "ForConditionalGeneration", "LMHeadModel")


@dataclass(frozen=True, kw_only=True)
class BaseModel:
    """A pretrained model, as far as it is known without reading its weights.

    Attributes:
        path: The folder that has its config and its tokenizer.
        folder: The folder that the scheme names, relative to the project.
        hub: Its repository and commit, if it comes from the Hub.
        num_parameters: Its size, which is only guessed before an import.
        format: That of a quantized download, or None.
        max_context: The longest row to train on.
        packs: Whether several conversations may share a row.
        is_imported: Whether the scheme has `model imported`.
        needs_import: Whether `diamondc import` has yet to write `folder`.
        import_bytes: The size of the weights that it then reads.
    """

    path: Path
    folder: str
    hub: HubModel | None
    num_parameters: float
    format: str | None
    max_context: int
    packs: bool = True
    is_imported: bool = False
    needs_import: bool = False
    import_bytes: int = 0

    @property
    def has_fixed_context(self) -> bool:
        """Whether an import has settled that a row has `max_context` tokens."""
        return self.is_imported and not self.needs_import

    @property
    def may_quantize(self) -> bool:
        """Whether NF4 would make the weights smaller."""
        return WEIGHT_BYTES[self.format] > WEIGHT_BYTES["nf4"]


def open_model(
    name: str,
    project: Path,
    undo: contextlib.ExitStack,
    note: NoteFn,
    *,
    has_chats: bool,
) -> BaseModel:
    """Returns the model of `--model`, and has `undo` remove what this has written.

    Without `--chats`, the project gets only the config of a local model. `plan` then
    reads no conversations, and so needs no chat template.

    Raises:
        SetupError: If the model cannot be tuned.
        DataError: If the Hub does not supply it.
    """
    hub = None
    is_path = os.path.lexists(name) or Path(name).name == CONFIG
    if is_hub_name(name) and not is_path:
        # These need an extra, which a local model does not.
        from diamond.runtime.extensions.external_models.hub import client, folder

        hub = client.resolve_model(name, note)
        path = project / str(hub)
        for each in (path.parent, path):
            if not os.path.lexists(each):
                undo.callback(shutil.rmtree, each, ignore_errors=True)
        download = folder.fetch_small_files(hub, path, note)
        num_bytes = sum(download.files[x].size for x in download.list_weights())
    else:
        path = _find_folder(name)
        num_bytes = sum(x.stat().st_size for x in path.glob("model*.safetensors"))
    try:
        if os.path.lexists(path / GRAPH_FILE):
            return _describe_import(path, project)
        try:
            model = Transformer(**read_settings(path))
        except UnsupportedModelError as error:
            imported = _describe_download(path, project, hub, num_bytes, str(error))
            note("this model has to be imported first, as the next steps show")
            return imported
        sizes = (len(x.hf_names) * math.prod(x.hf_shape) for x in map_params(model))
        place = _link_folder if hub or has_chats else _copy_config
        return BaseModel(
            path=path,
            folder=place(path, project, undo),
            hub=hub,
            num_parameters=sum(sizes),
            format=find_format(read_config(path)),
            max_context=min(_read_context(path), MAX_CONTEXT),
            packs=model.positions != "learned",
        )
    except (ValueError, TypeError) as error:
        raise SetupError(f"--model: {error}") from None


def _find_folder(model: str) -> Path:
    """Returns the folder of a local `--model`, which may also name its config."""
    path = to_local_path(model)
    folder = path.parent if path.name == CONFIG else path
    if folder.is_file():
        raise SetupError(f"--model takes a file named {CONFIG}, or its folder")
    return folder


def _describe_import(path: Path, project: Path) -> BaseModel:
    # These import JAX, which a mere config does not need.
    from diamond.runtime.extensions.external_models.imported.folder import read_folder
    from diamond.runtime.extensions.external_models.imported.open import read_graph

    about = read_folder(path)
    if about.task != "language":
        raise SetupError(f"--model takes a language model, but {path} is a classifier")
    tensors = read_graph(path).tensors.values()
    return BaseModel(
        path=path,
        folder=_locate_import(path, project),
        hub=None,
        num_parameters=sum(math.prod(x.shape) for x in tensors if x.value is None),
        format=find_format(read_config(path)),
        max_context=about.length,
        packs=about.packs,
        is_imported=True,
    )


def _locate_import(folder: Path, project: Path) -> str:
    """Returns the name by which a project's scheme finds an imported model.

    A scheme reads only files below its own directory. The folder may be far too large
    to copy there, so it has to be in the project already.
    """
    # A run follows no symbolic link out of the project, so the real places count.
    folder = Path(os.path.relpath(os.path.realpath(folder)))
    inside = Path(os.path.relpath(folder, os.path.realpath(project)))
    if ".." in inside.parts:
        raise SetupError(
            f"{folder} is outside the project, where its scheme cannot read: move it "
            f"into {project}/, or write the project beside it with `diamondc new "
            f"{shlex.quote(os.path.normpath(folder / '..'))}` and the same options"
        )
    return str(inside)


def _describe_download(
    path: Path, project: Path, hub: HubModel | None, num_bytes: int, reason: str
) -> BaseModel:
    """Describes a model that must be imported for a `reason`, by its weights' size."""
    config = read_config(path)
    classes = config.get("architectures") or _GENERATORS
    is_causal = any(str(name).endswith(_GENERATORS) for name in classes)
    if not is_causal or config.get("is_encoder_decoder"):
        raise ValueError("only a causal language model can be tuned on conversations")
    if not num_bytes:
        raise ValueError(
            f"{path} has no weights to import: download them, or give the model's name "
            f"on the Hub\nit has to be imported, since {reason}"
        )
    stored = find_format(config)
    is_wide = "float32" in (config.get("dtype"), config.get("torch_dtype"))
    return BaseModel(
        path=path,
        folder=find_free_name(project, "base"),
        hub=hub,
        num_parameters=num_bytes / (4 if is_wide else WEIGHT_BYTES[stored]),
        format=stored,
        max_context=min(_read_context(path), CONTEXT),
        is_imported=True,
        needs_import=True,
        import_bytes=num_bytes,
    )


def _read_context(path: Path) -> int:
    """Returns the longest row for which a model was made."""
    config = read_config(path)
    stated = config.get("max_position_embeddings") or config.get("n_positions")
    return int(stated or CONTEXT)


def _link_folder(path: Path, project: Path, undo: contextlib.ExitStack) -> str:
    """Returns a folder's name in the project, which gets a link to one outside it."""
    inside = Path(os.path.relpath(path, project))
    if ".." not in inside.parts:
        return inside.as_posix()
    link = project / find_free_name(project, "base")
    link.symlink_to(path.resolve())
    undo.callback(link.unlink)
    return link.name


def _copy_config(path: Path, project: Path, undo: contextlib.ExitStack) -> str:
    """Returns the name of a folder in the project that has the config of `path`."""
    folder = project / "base"
    if folder.resolve() == path.resolve():
        return folder.name
    if os.path.lexists(folder / CONFIG):
        folder = project / find_free_name(project, "base")
    if not folder.exists():
        folder.mkdir()
        undo.callback(folder.rmdir)
    undo.callback((folder / CONFIG).unlink, missing_ok=True)
    shutil.copyfile(path / CONFIG, folder / CONFIG)
    return folder.name


def find_free_name(project: Path, stem: str) -> str:
    """Returns `stem`, with a number if the project has something of that name."""
    name = stem
    number = 1
    while os.path.lexists(project / name):
        number += 1
        name = f"{stem}{number}"
    return name
