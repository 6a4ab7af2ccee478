"""The project of `diamondc new --model` for a local model, without `--chats`.

Its scheme states the model and the machines, and leaves the layout to `diamondc plan`.
That needs no more than a config. With conversations, `fine_tuning/` plans the scheme
too.
"""

import json
import os
import shlex
import string
from collections.abc import Sequence
from pathlib import Path

from diamond.dsl.diagnostics.source import Source
from diamond.dsl.syntax.formatter import format_text
from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG, read_settings
from diamond.dsl.vocabulary.external_models.hugging_face_keys import (
    UnsupportedModelError,
)
from diamond.dsl.vocabulary.external_models.imported import GRAPH_FILE
from diamond.dsl.vocabulary.external_models.names import is_hub_name
from diamond.runtime.base.storage.files import to_local_path
from diamond.runtime.cli.fine_tuning.site_machines import (
    Home,
    choose_precision,
    format_machines,
    list_cards,
)
from diamond.runtime.cli.new_templates import TEMPLATES, Files, read_template
from diamond.runtime.failures import SetupError

CONTEXT = 2048
# A batch with this many rows for each site suits replicas and microbatches alike.
ROWS_PER_SITE = 8
_DOWNLOAD_COMMENT = (
    "# Planning needs only base/config.json. To train, download the rest to base/."
)


def is_on_hub(model: str) -> bool:
    """Returns whether `--model` names a repository of the Hub, and no local path."""
    is_path = os.path.lexists(model) or Path(model).name == CONFIG
    return is_hub_name(model) and not is_path


def find_model_folder(model: str) -> Path:
    """Returns the folder of a local `--model`, which may also name its config."""
    path = to_local_path(model)
    folder = path.parent if path.name == CONFIG else path
    if folder.is_file():
        raise SetupError(f"--model takes a file named {CONFIG}, or its folder")
    return folder


def render_sites(name: str, model: str, homes: Sequence[Home], project: Path) -> Files:
    """Returns the files of a project in the directory `project`.

    Args:
        name: The name of its scheme.
        model: A `config.json` of Hugging Face, its folder, or an imported folder.
        homes: The machines of `--site`.
        project: It keeps any conversations that it has. A config that already is in its
            folder `base` is not written again.

    Raises:
        SetupError: If the model cannot be used.
    """
    folder = find_model_folder(model)
    is_imported = os.path.lexists(folder / GRAPH_FILE)
    describe = _describe_imported if is_imported else _describe_builtin
    fields = describe(folder, project)
    text = string.Template(read_template("sites.diamond")).substitute(
        fields,
        name=name,
        batch=ROWS_PER_SITE * len(list_cards(homes)),
        precision=choose_precision(homes),
        machines=format_machines(homes, "auto", first_home_serves=False),
    )
    files = {f"{name}.diamond": format_text(Source(name, text)).encode()}
    if not is_imported and folder.resolve() != (project / "base").resolve():
        files[f"base/{CONFIG}"] = (folder / CONFIG).read_bytes()
    examples = TEMPLATES["chat"].make_files()
    return files | {
        k: x for k, x in examples.items() if not os.path.lexists(project / k)
    }


def _describe_builtin(folder: Path, project: Path) -> dict[str, str]:
    """Returns the template's fields for a model that `transformer` can read."""
    try:
        settings = read_settings(folder)
    except UnsupportedModelError as error:
        target = project / ("imported" if os.path.lexists(project / "base") else "base")
        source, to = shlex.quote(str(folder)), shlex.quote(str(target))
        raise SetupError(
            f"{error}: with the whole download in {source}, run `diamondc import "
            f"{source} --to {to} --length {CONTEXT}`, and repeat this command with "
            f"`--model {to}`"
        ) from None
    except (ValueError, TypeError) as error:
        raise SetupError(f"--model: {error}") from None
    context = min(settings.get("context", CONTEXT), CONTEXT)
    return {
        "model": f"{_DOWNLOAD_COMMENT}\nmodel transformer {{ context = {context} }}",
        "pretrained": 'pretrained = "base"',
    }


def _describe_imported(folder: Path, project: Path) -> dict[str, str]:
    """Returns the template's fields for a folder that `diamondc import` has written."""
    name = json.dumps(locate_import(folder, project), ensure_ascii=False)
    return {"model": f"model imported {{ folder = {name} }}", "pretrained": ""}


def locate_import(folder: Path, project: Path) -> str:
    """Returns the name by which a project's scheme finds an imported language model.

    A scheme reads only files below its own directory. The folder may be far too large
    to copy there, so it has to be in the project already.
    """
    # This import is slow, and other models do not need it.
    from diamond.runtime.extensions.external_models.imported.folder import read_folder

    if read_folder(folder).task != "language":
        raise SetupError(
            f"--model takes a language model, but {folder} is a classifier"
        )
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
