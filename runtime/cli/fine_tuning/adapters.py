"""Copies the LoRA adapters that a fine-tuning starts from, and finds their rank."""

import contextlib
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from diamond.dsl.vocabulary import Transformer
from diamond.dsl.vocabulary.external_models.hugging_face import read_settings
from diamond.dsl.vocabulary.external_models.names import is_hub_name
from diamond.runtime.base.system.notes import NoteFn
from diamond.runtime.cli.fine_tuning.model import BaseModel, find_free_name
from diamond.runtime.extensions.external_models.pretrained.adapter_start import (
    count_needed_rank,
)
from diamond.runtime.extensions.external_models.pretrained.peft_folder import (
    MAX_FILE_BYTES,
    read_peft_folder,
)
from diamond.runtime.failures import SetupError

# Of a folder's other files, only those of the tokenizer and the template are of use. A
# trainer's checkpoint also has the optimizer's state, which is larger than the rest.
_SMALL_SUFFIXES = (".json", ".jinja")


@dataclass(frozen=True)
class Adapters:
    """The arguments of a `lora` that starts from a folder in the project."""

    folder: str
    rank: int
    alpha: float
    tokens: tuple[int, ...]


def place_adapters(
    source: Path,
    model: BaseModel,
    project: Path,
    undo: contextlib.ExitStack,
    note: NoteFn,
) -> Adapters:
    """Copies a folder for `peft` unless it is in the project, which `undo` reverses.

    Raises:
        SetupError: If the folder has no adapters.
        DataError: If they cannot be read, or are no plain LoRA.
    """
    if missing := [x for x in MAX_FILE_BYTES if not (source / x).is_file()]:
        advice = "name a folder that `diamondc export --adapter` or `peft` has written"
        if not source.parent.exists() and is_hub_name(str(source)):
            advice += f"; `hf download {source} --local-dir FOLDER` fetches one"
        raise SetupError(f"--start: {source / missing[0]} does not exist: {advice}")
    name = Path(os.path.relpath(source.resolve(), project.resolve()))
    if ".." in name.parts:
        name = Path(find_free_name(project, "start"))
        (project / name).mkdir()
        undo.callback(shutil.rmtree, project / name, ignore_errors=True)
        for file in source.iterdir():
            is_read = file.name in MAX_FILE_BYTES or file.suffix in _SMALL_SUFFIXES
            if is_read and file.is_file():
                shutil.copy(file, project / name)
        note(f"copied the adapters to {project / name}")
    folder = read_peft_folder(project, name.as_posix())
    if not folder.factors:
        raise SetupError(f"--start: {source} adapts no layer: name another folder")
    largest = max(folder.factors.values(), key=lambda factors: len(factors.a))
    rank = len(largest.a)
    if not model.is_imported:
        builtin = Transformer(**read_settings(model.path))
        rank = max(rank, count_needed_rank(builtin, folder.factors))
    return Adapters(
        folder=name.as_posix(),
        rank=rank,
        alpha=largest.scale * rank,
        tokens=tuple(sorted(set().union(*folder.rows.values()))),
    )
