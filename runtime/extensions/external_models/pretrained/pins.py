"""Remembers which pretrained weights a run began with, in its `pretrained.json`.

That file, the run's *pin*, has the digests of `digests.py`. A resumed run, the members
of a launched one, and an export compare the weights that they find with it. A run
without the file may have a weaker digest in its `inputs.json`, of the first values of
each tensor. It gets a pin when it resumes.
"""

import contextlib
import json
import platform
from collections.abc import Mapping
from pathlib import Path

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.run_layout import (
    INPUTS_FILE,
    MAX_INPUTS_BYTES,
    PIN_FILE,
)
from diamond.runtime.base.storage.untrusted_json import check_type, parse_json
from diamond.runtime.base.system.notes import as_warning
from diamond.runtime.extensions.external_models.pretrained.digests import (
    BaseWeights,
    UnequalBaseError,
)
from diamond.runtime.extensions.external_models.pretrained.pretrained_files import (
    ORIGIN_KEY,
    digest_starts,
)
from diamond.runtime.failures import SetupError, format_reason, wrap_os_errors

FORMAT = 2
# This is the only key of a pin that has just the result of `digest_starts`.
STARTS = "first values"
_READ_ERRORS = (OSError, ValueError, TypeError, KeyError)


def read_pin(run_dir: Path) -> dict[str, str]:
    """Returns the digests of the weights that a run began with, as far as it has any.

    Raises:
        SetupError: If the file is damaged, or from a later release.
    """
    try:
        content = parse_json(files.read_regular(run_dir, PIN_FILE, MAX_INPUTS_BYTES))
        if content["format"] not in range(1, FORMAT + 1):
            raise ValueError("a later release has written it")
        return check_type(dict, content["digests"])
    except FileNotFoundError:
        pass
    except _READ_ERRORS as error:
        raise SetupError(
            f"{run_dir / PIN_FILE} cannot be read: {format_reason(error)}; restore it, "
            "or delete it if `pretrained` has not changed since the run began"
        ) from error
    # Damage to this file is reported by those who need the rest of it.
    with contextlib.suppress(*_READ_ERRORS):
        inputs = parse_json(files.read_regular(run_dir, INPUTS_FILE, MAX_INPUTS_BYTES))
        return {STARTS: inputs[ORIGIN_KEY]["digest"]}
    return {}


def match_pin(base: BaseWeights, pin: Mapping[str, str]) -> BaseWeights:
    """Returns weights with the hash function of a pin, so that it never mixes two."""
    return base if STARTS in pin else base.match_hash(pin)


def find_change(base: BaseWeights, pin: Mapping[str, str]) -> str | None:
    """Returns a clause that says how weights differ from a run's pin, if they do."""
    if STARTS in pin:
        is_same = digest_starts(base.path) == pin[STARTS]
        difference = None if is_same else f"{base.path} differs"
    else:
        difference = base.find_difference(pin) if pin else None
    return difference and f"{difference} from the weights that the run began with"


def pin_or_refuse(base: BaseWeights, run_dir: Path, resumed: Path | None) -> None:
    """Writes the pin of a run that reads its pretrained weights again as it goes on.

    Frozen parameters never cross a link, so a member or a site that joins takes them
    from its own copy, as does a coordinator for the final model.

    Args:
        base: The weights as they are now.
        run_dir: The locked run directory.
        resumed: The run from whose checkpoint training goes on, if there is one.

    Raises:
        UnequalBaseError: If that run began with other weights.
    """
    pin = read_pin(resumed) if resumed else {}
    base = match_pin(base, pin)
    if change := find_change(base, pin):
        raise UnequalBaseError(
            f"{change}: restore those, or start anew in another directory with --out"
        )
    # A coordinator knows the digests of the files that it lacks only from the pin.
    kept = {name: digest for name, digest in pin.items() if name in base.unread}
    write_pin(run_dir, kept | base.digests)


def pin_or_warn(base: BaseWeights, run_dir: Path, resumed: Path | None) -> None:
    """Works like `pin_or_refuse`, for a run that needs only its checkpoint to go on."""
    pin = read_pin(resumed) if resumed else base.digests
    base = match_pin(base, pin)
    if change := find_change(base, pin):
        base.note(as_warning(f"{change}; it goes on with those of its checkpoint"))
    # A resumed run without any digest cannot tell what it began with.
    if pin:
        write_pin(run_dir, pin if change else base.digests)


def check_host(base: BaseWeights, expected: Mapping[str, str]) -> None:
    """Raises `UnequalBaseError` unless this host has the weights of a run's first."""
    if expected and (difference := base.find_difference(expected)):
        raise UnequalBaseError(
            f"on {platform.node()}, {difference} from the weights of the run's first "
            "process: give all hosts the same copy of the pretrained model"
        )


def write_pin(run_dir: Path, digests: Mapping[str, str]) -> None:
    """Replaces a run's pin, or raises `SetupError`."""
    text = json.dumps({"format": FORMAT, "digests": digests}) + "\n"
    with wrap_os_errors(f"{run_dir / PIN_FILE} cannot be written"):
        files.write_atomic(run_dir, PIN_FILE, text.encode())
