"""Checks that each member sees the same data as the launcher.

Each opens the data by its path, behind which a node may have a copy of its own. The
launcher leaves a digest in `run.json`, since all nodes do share the run directory.
"""

import hashlib
import json
import platform

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.run_layout import (
    DATA_DIGEST,
    MAX_RUN_INFO_BYTES,
    RUN_INFO_FILE,
    RunDirectory,
)
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.storage.visibility import refresh
from diamond.runtime.core.data.dataset import Fingerprint
from diamond.runtime.failures import SetupError, format_reason


def digest_data(fingerprint: Fingerprint) -> str:
    """Returns one digest of all that the processes of a mesh would compare."""
    text = json.dumps({**fingerprint.digests, **fingerprint.checksums}, sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()


def check_same_data(fingerprint: Fingerprint, run: RunDirectory) -> None:
    """Raises `SetupError` if a launcher has left the digest of other data in `run`."""
    path = run.path / RUN_INFO_FILE
    refresh(path)  # The launcher has just replaced it.
    try:
        text = files.read_regular(run.path, RUN_INFO_FILE, MAX_RUN_INFO_BYTES)
        expected = check_type(dict, parse_json(text)).get(DATA_DIGEST)
    except FileNotFoundError:
        return
    except (OSError, ValueError, TypeError) as error:
        raise SetupError(f"{path} cannot be read: {format_reason(error)}") from error
    if expected not in (None, digest_data(fingerprint)):
        raise SetupError(
            f"the data on {platform.node()} differs from the launcher's: give all "
            "nodes the same files, and do not edit them during a run"
        )
