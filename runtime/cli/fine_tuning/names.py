"""Parses the paths, Hugging Face names and URLs given as `--model` and `--chats`."""

import os
import re
import shlex
from pathlib import Path
from urllib.parse import unquote

from diamond.dsl.vocabulary.external_models.hugging_face import CONFIG
from diamond.dsl.vocabulary.external_models.names import is_hub_name
from diamond.runtime.base.storage.files import to_local_path
from diamond.runtime.failures import SetupError

_HUB_PAGE = r"(https?://)?(www\.)?(huggingface|hf)\.co/|hf://(models/)?"
_VIEWS = "tree", "blob", "resolve", "commit"
_MODEL_FORM = (
    "write its name on the Hugging Face Hub as OWNER/MODEL, as in Qwen/Qwen3-32B, or "
    "give the folder of its download"
)


def parse_model(text: str) -> str:
    """Returns a local path or `OWNER/MODEL[@REVISION]`, or raises `SetupError`.

    Example:
        >>> parse_model("https://hf.co/owner/model/tree/v2?show=1")
        'owner/model@v2'
    """
    if os.path.lexists(text):
        return text
    if (parts := _split_page(text)) is not None:
        if parts[:1] in (["datasets"], ["spaces"], ["collections"]):
            raise SetupError(f"--model {text!r} is no model's page: {_MODEL_FORM}")
        name = "/".join(parts[:2])
        if len(parts) > 3 and parts[2] in _VIEWS:
            # The revision of a pull request has three parts, as in `refs/pr/1`.
            revision = "/".join(parts[3:6]) if parts[3] == "refs" else parts[3]
            name += "" if revision == "main" else f"@{unquote(revision)}"
        # The pages of a few old models lack the owner, which only the Hub knows.
        lacks_owner = len(parts) > 2 and parts[1] in _VIEWS and parts[2] not in _VIEWS
        if is_hub_name(name) and not lacks_owner:
            return name
    elif Path(text).name == CONFIG:
        return text
    elif is_hub_name(name := text.strip().removesuffix("/")):
        return name
    problem = "is neither a folder nor a name on the Hub"
    if re.fullmatch(r"[\w./-]+:[\w.-]+", text):
        problem = "looks like a name in Ollama, whose GGUF files cannot be fine-tuned"
    raise SetupError(f"--model {text!r} {problem}: {_MODEL_FORM}")


def find_chats(text: str) -> Path:
    """Returns the file of `--chats`, or raises `SetupError`."""
    parts = _split_page(text)
    if parts is None and (path := to_local_path(text)).exists():
        return path
    name = text if parts is None else "/".join(parts[1:3])
    # A mistyped path may also have two parts, but then its folder exists.
    if not is_hub_name(name) or (parts is None and path.parent.exists()):
        raise SetupError(
            f"--chats {text!r} does not exist: name a file on this machine"
        )
    raise SetupError(
        f"--chats {text!r} is no file on this machine: if it is a data set on the Hub, "
        f"run `hf download {shlex.quote(name)} --repo-type dataset --local-dir data`, "
        "and name one of its files"
    )


def quote_path(path: Path) -> str:
    """Returns a path as one word of a command, which is not taken for an option."""
    return shlex.quote(f"./{path}" if str(path).startswith("-") else str(path))


def _split_page(text: str) -> list[str] | None:
    """Returns the parts of the path in an address on the Hub, or else None."""
    pattern = _HUB_PAGE
    if mirror := os.environ.get("HF_ENDPOINT", "").rstrip("/"):
        pattern += f"|{re.escape(mirror)}/"
    if not (start := re.match(pattern, text.strip(), re.IGNORECASE)):
        return None
    path = re.split("[?#]", start.string[start.end() :])[0]
    return path.strip("/").split("/")
