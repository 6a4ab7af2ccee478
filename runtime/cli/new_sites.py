"""The project of `diamondc new --model`: a pretrained model, tuned at given sites.

Its scheme states the model and the machines, and leaves the layout to `diamondc plan`.
"""

import json
import os
import re
import shlex
import string
from collections.abc import Sequence
from pathlib import Path

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.load import load_text
from diamond.dsl.syntax.formatter import format_text
from diamond.dsl.vocabulary.hardware import ACCELERATORS
from diamond.dsl.vocabulary.hub.hugging_face import CONFIG, read_settings
from diamond.dsl.vocabulary.hub.hugging_face_keys import UnsupportedModelError
from diamond.dsl.vocabulary.hub.imported import GRAPH_FILE
from diamond.runtime.cli.new_templates import TEMPLATES, Files, read_template
from diamond.runtime.failures import SetupError

CONTEXT = 2048
# A batch with this many rows for each site suits replicas and microbatches alike.
ROWS_PER_SITE = 8
_DOWNLOAD_COMMENT = (
    "# Planning needs only base/config.json. To train, download the rest to base/."
)
_SITE_FORM = (
    "write CARD,UP,DOWN in Mbit/s, as in rtx4090,40,250. A card is one of "
    f"{', '.join(ACCELERATORS)}, or is described as in "
    '"gpu(memory = 16 GiB, tflops = 97, bandwidth = 717 GB/s)"'
)
# These are the figures of a site's link. A bare number gets the unit beside it.
_UNITS = {"up": "Mbit/s", "down": "Mbit/s", "latency": "ms"}
_SITE = re.compile(
    r"(?P<device>[\w ]+(\([\w ,./=]*\))?) *,(?P<up>[\w ./]+),(?P<down>[\w ./]+)"
    r"(,(?P<latency>[\w .]+))?"
)
_HARDWARE = """hardware {{
  device = {device}
  link site = {up}, {latency}, down = {down}
}}"""


def render_sites(name: str, model: Path, sites: Sequence[str], project: Path) -> Files:
    """Returns the files of a project in the directory `project`.

    Args:
        name: The name of its scheme.
        model: A `config.json` of Hugging Face, its folder, or an imported folder.
        sites: The values of `--site`.
        project: It keeps any conversations that it has. A config that already is in its
            folder `base` is not written again.

    Raises:
        SetupError: If a site or the model cannot be used.
    """
    rows = [_parse_site(text) for text in sites]
    folder = model.parent if model.name == CONFIG else model
    if folder.is_file():
        raise SetupError(f"--model takes a file named {CONFIG}, or its folder")
    is_imported = os.path.lexists(folder / GRAPH_FILE)
    describe = _describe_imported if is_imported else _describe_builtin
    fields = describe(folder, project)
    lists = {key: f"[{', '.join(row[key] for row in rows)}]" for key in rows[0]}
    machines = f"hardware {{ device = {rows[0]['device']} }}"
    if len(rows) > 1:
        mesh = f"mesh {{ site = {len(rows)} }}\n\nparallelism {{ auto over site }}"
        machines = f"{_HARDWARE.format(**lists)}\n\n{mesh}"
    text = string.Template(read_template("sites.diamond")).substitute(
        fields, name=name, batch=ROWS_PER_SITE * len(rows), machines=machines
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
    """Returns the template's fields for a folder that `diamondc import` has written.

    A scheme reads only files below its own directory. The folder may be far too large
    to copy there, so it has to be in the project already.
    """
    # This import is slow, and other models do not need it.
    from diamond.runtime.hub.imported.folder import read_folder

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
    name = json.dumps(str(inside), ensure_ascii=False)
    return {"model": f"model imported {{ folder = {name} }}", "pretrained": ""}


def _parse_site(text: str) -> dict[str, str]:
    """Returns a site's `device`, `up`, `down` and `latency`, with their units."""
    match = _SITE.fullmatch(text)
    if match is None:
        raise SetupError(f"--site {text!r} describes no site: {_SITE_FORM}")
    site = {key: x.strip() for key, x in match.groupdict(default="30").items()}
    if "(" not in site["device"]:  # Cards are sold under names such as "RTX 4090".
        site["device"] = site["device"].lower().replace(" ", "")
    for key, unit in _UNITS.items():
        site[key] = re.sub(r"(?<=\d)$", f" {unit}", site[key])
    try:
        mesh = "mesh { site = 1 }; replicas over site { }"
        listed = {key: f"[{value}]" for key, value in site.items()}
        load_text(f"{_HARDWARE.format(**listed)}\n{mesh}")
    except SchemeError as error:
        message = error.diagnostics[0].message
        raise SetupError(f"--site {text!r}: {message}: {_SITE_FORM}") from None
    return site
