"""Hashes all that determines a trial's results, so that finished trials are reused.

The names of the scheme and its file, its comments, links, device and prices decide
nothing, so a comparison for another network trains nothing again. Nor does one after an
upgrade of a library, which changes only the rounding.
"""

import ast
import hashlib
import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np

from diamond.dsl.vocabulary.queries.base_model import get_adapter_folder
from diamond.runtime.base.storage.caches.seals import read_checksum
from diamond.runtime.base.system.plugin_errors import list_plugin_files
from diamond.runtime.core.checkpoints.identity import describe_run
from diamond.runtime.core.tasks.user_code.digests import CodeDigests
from diamond.runtime.core.training.session import Session
from diamond.runtime.upgrade.former_words import restore_ones
from diamond.runtime.upgrade.image_copies import read_inherited_time
from diamond.runtime.upgrade.journals import spell_training

# A larger file is known by its size and time of change, as reading it takes too long.
MAX_HASHED_BYTES = 2**30
# Stored digests have this number. Raise it only if a release trains differently.
TRAINING_VERSION = "0.2.0"


class PluginDigests(NamedTuple):
    """Digests of plugins, and of the modules beside them that they import.

    They cover what cannot be traced, such as a plugin's data.

    Attributes:
        statements: That of the code without its comments, docstrings and layout.
        files: That of the bytes, which the `former` name of a training contains.
    """

    statements: str = ""
    files: str = ""


NO_PLUGINS = PluginDigests()


class TrainingIdentity(NamedTuple):
    """All that decides a training's results, but for the seed.

    Attributes:
        settings: A digest of the settings, the data, the weights and the plugins' text.
        code: The digests of what the user's code computes.
        former: The training's name in an earlier journal (`upgrade/journals.py`).
    """

    settings: str
    code: CodeDigests
    former: str


def identify_training(
    session: Session, root: Path, plugins: PluginDigests, held_out: str
) -> TrainingIdentity:
    """Returns the identity of a training. All processes must call this together.

    Args:
        session: What is trained.
        root: The directory that it was opened with.
        plugins: The result of `hash_plugins`.
        held_out: The result of `hash_held_out`.
    """
    train, fingerprint = session.scheme.train, session.data.fingerprint
    has_own_model = session.parts.model is not None
    spelled, more = spell_training(session.scheme, has_own_model=has_own_model)
    run = describe_run(spelled, "mesh", fingerprint.digests, session.user_parts)
    run["fields"] |= more
    del run["fields"]["train.seed"], run["versions"]["python"]
    run["versions"]["diamondc"] = TRAINING_VERSION
    # The digests cover only the shapes of files that are read lazily.
    files = [file.path for file in fingerprint.files.values()]
    for name in filter(None, (train.pretrained, get_adapter_folder(session.scheme))):
        weights = root / name
        files += sorted(weights.glob("*")) if weights.is_dir() else [weights]
    facts = [jax.default_backend(), train.steps, train.accumulate, repr(train.metrics)]
    inputs = [fingerprint.checksums, held_out, hash_files(files)]

    def hash_with(versions: object, code: object) -> str:
        text = json.dumps([run["fields"], versions, *facts, *inputs, code])
        digest = hashlib.sha256(restore_ones(text).encode()).hexdigest()[:32]
        # Processes differ if each holds the files of its own site.
        return "".join(dict.fromkeys(session.peers.all_gather(digest)))

    # Code that was traced under other settings, such as `remat`, cannot be compared.
    traced_under = [digest["settings"] for digest in session.code_digests.values()]
    return TrainingIdentity(
        settings=hash_with(TRAINING_VERSION, [plugins.statements, *traced_under]),
        code=session.code_digests,
        former=hash_with(run["versions"], plugins.files),
    )


def hash_held_out(session: Session) -> str:
    """Returns a digest of the held-out examples."""
    digest = hashlib.sha256()
    for name, array in sorted(session.data.held_out().items()):
        digest.update(f"{name} {array.shape}".encode())
        # The same examples may be held in another precision.
        is_integer = array.dtype.kind in "biu"
        digest.update(array.astype(np.int64 if is_integer else np.float32).tobytes())
    return digest.hexdigest()


def hash_files(paths: Iterable[Path]) -> str:
    """Returns a digest of the contents of those paths that are files."""
    digest = hashlib.sha256()
    for path in filter(Path.is_file, paths):
        status = path.stat()
        if status.st_size > MAX_HASHED_BYTES and (checksum := read_checksum(path)):
            # Images that are decoded again get another time, but are the same data.
            version = read_inherited_time(path, checksum) or checksum
            digest.update(f"{status.st_size} {version}".encode())
        elif status.st_size > MAX_HASHED_BYTES:
            digest.update(f"{status.st_size} {status.st_mtime_ns}".encode())
        else:
            with path.open("rb") as file:
                digest.update(hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()


def hash_plugins(plugins: Sequence[str]) -> PluginDigests:
    """Returns the digests of the files that `--plugin` has imported."""
    paths = sorted({Path(x).resolve() for x in list_plugin_files(plugins)})
    statements = " ".join(sorted(map(_hash_statements, paths)))
    return PluginDigests(statements, files=hash_files(paths))


def _hash_statements(path: Path) -> str:
    try:
        tree = ast.parse(path.read_bytes())
    except OSError, SyntaxError, ValueError:  # It may be a compiled module.
        return hash_files([path])
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef):
            node.body = node.body[1:] if ast.get_docstring(node) else node.body
    return hashlib.sha256(ast.unparse(tree).encode()).hexdigest()
