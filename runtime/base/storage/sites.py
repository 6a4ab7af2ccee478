"""Reads and writes the files that say who takes part in a run between sites.

A *site* is one holder of data. It takes part with `diamondc join` in a run that a
coordinator holds with `diamondc serve`. The coordinator's `sites.json` has the names
that `diamondc invite` gave the sites. `presence.json` records whom a site or the
coordinator is waiting for, so that `diamondc status` can show it.
"""

import contextlib
import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.failures import SetupError

# A new version of these files needs a migration in `upgrade/served.py`.
VERSION = 6
LIST_FILE, MAX_LIST_BYTES = "sites.json", 2**26
PRESENCE_FILE = "presence.json"
# Among the settings of a served run, only a pipeline of sites has this one.
BLOCKS_FIELD = "blocks of the stages"
# In the description of a pipeline's data, this is the step at which it was replaced.
FIRST_STEP = "first_step"
RECORD_FILE, MAX_RECORD_BYTES = "sites/record.json", 2**28


def check_version(content: Any, path: Path) -> dict[str, Any]:
    """Returns a file's fields without `version`, or raises `SetupError` if too new."""
    fields = dict(check_type(dict, content))
    if check_type(int, fields.pop("version", 1)) > VERSION:
        raise SetupError(f"{path} is from a later version of Diamond: install that")
    return fields


def read_site_names(run_dir: Path) -> dict[str, str]:
    """Returns each site's name by its number, or nothing if the list is unreadable."""
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError, AttributeError):
        data = files.read_regular(run_dir / "sites", LIST_FILE, MAX_LIST_BYTES)
        return {
            site: x for site, x in parse_json(data)["names"].items() if x.isprintable()
        }
    return {}


def list_archived_at_sites(run_dir: Path) -> list[int]:
    """Returns the steps that a coordinator's sites keep for good, if any."""
    with contextlib.suppress(ValueError, TypeError, KeyError):
        entries = peek_at_record(run_dir)["archived"]
        return [check_type(int, step) for step, _ in entries]
    return []


def peek_at_record(run_dir: Path) -> dict[str, Any]:
    """Returns the unchecked fields of a coordinator's record, if it is readable."""
    with contextlib.suppress(OSError):
        return read_record_fields(run_dir)
    return {}


def read_record_fields(run_dir: Path) -> dict[str, Any]:
    """Like `peek_at_record`, but raises `OSError` if an existing file is unreadable."""
    missing = FileNotFoundError, NotADirectoryError
    with contextlib.suppress(*missing, ValueError, TypeError):
        data = files.read_regular(run_dir, RECORD_FILE, MAX_RECORD_BYTES)
        return check_type(dict, parse_json(data))
    return {}


def lacks_model(run_dir: Path) -> bool:
    """Returns whether a served run has ended, and its model is still at the sites."""
    record = peek_at_record(run_dir)
    return bool(record.get("result")) and not record.get("has_model")


def has_final_model(run_dir: Path) -> bool:
    """Returns whether a served run has ended, and its model has arrived."""
    record = peek_at_record(run_dir)
    return bool(record.get("result") and record.get("has_model"))


def explain_no_checkpoint(run_dir: Path) -> str:
    """Returns the end of an error that says when a coordinator gets a model, or ""."""
    if lacks_model(run_dir):
        return (
            ": training has ended, but the model is still at the sites; wait for "
            "`diamondc serve` to collect it, or serve again if that has stopped"
        )
    if peek_at_record(run_dir):
        return (
            " yet: the sites keep the checkpoints, and send the model when training "
            "ends; stages of a pipeline also send a copy after they have saved, and "
            "`diamondc status` shows when it is here"
        )
    return ""


def label_sites(run_dir: Path, *sites: int) -> str:
    """Lists sites for a message by number and name, as in "0, 1 (Oslo)"."""
    names = read_site_names(run_dir)
    return ", ".join(f"{x} ({names[x]})" if x in names else x for x in map(str, sites))


@dataclass(slots=True, kw_only=True)
class LiveFigures:
    """The latest figures of a run that is training.

    Attributes:
        step: The number of completed steps.
        loss: The loss of a recent step, if this machine knows one.
        evaluation: The latest held-out metrics, if there are any.
        evaluated_step: The step of `evaluation`.
        step_seconds: The duration of a step, once enough have been timed.
    """

    step: int = 0
    loss: float | None = None
    evaluation: dict[str, float | None] = field(default_factory=dict)
    evaluated_step: int = 0
    step_seconds: float | None = None

    def publish(self, run_dir: Path) -> None:
        """Records for `diamondc status` that a site is training, with these figures."""
        write_presence(run_dir, figures=asdict(self))


def write_presence(run_dir: Path, **presence: Any) -> None:
    """Records who is waiting, for `diamondc status`. Without fields, deletes the file.

    Errors are ignored, since the file is only informative, and failing to write it
    should not stop a run.
    """
    with contextlib.suppress(OSError):
        if presence:
            files.write_atomic(run_dir, PRESENCE_FILE, json.dumps(presence).encode())
        else:
            (run_dir / PRESENCE_FILE).unlink()


def read_presence(run_dir: Path) -> Any:
    """Returns what `write_presence` recorded, without validating it, or None."""
    with contextlib.suppress(OSError, ValueError):
        return parse_json(files.read_regular(run_dir, PRESENCE_FILE, MAX_LIST_BYTES))
    return None
