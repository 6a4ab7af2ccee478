"""What a site remembers across restarts, in `site.json` of its run directory."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from diamond.runtime import files
from diamond.runtime.failures import SetupError, format_reason, wrap_os_errors
from diamond.runtime.untrusted_json import check_type, parse_json

SITE_FILE = "site.json"
MAX_BYTES = 2**24


@dataclass
class SiteFile:
    """The state of one site in one run.

    Attributes:
        run: The coordinator's name for the run, or empty before the first contact.
        bytes: What has left the site in this run, over all its starts.
        accepted: Digest of the scheme that the site has agreed to.
        result: The run's result as JSON, once the site has the model.
    """

    run: str = ""
    bytes: int = 0
    accepted: str = ""
    result: dict[str, Any] | None = None

    def write(self, run_dir: Path) -> None:
        """Saves the file, or raises `SetupError`."""
        with wrap_os_errors(f"{run_dir / SITE_FILE} cannot be written"):
            files.write_atomic(run_dir, SITE_FILE, json.dumps(asdict(self)).encode())


def read_site_file(run_dir: Path) -> SiteFile:
    """Returns the content of the file, or that of a new one if there is none.

    Raises:
        SetupError: If the file is damaged, since the count of bytes must not restart.
    """
    try:
        data = files.read_regular(run_dir, SITE_FILE, MAX_BYTES)
        content = SiteFile(**parse_json(data))
        check_type(int, content.bytes)
    except FileNotFoundError:
        return SiteFile()
    except (OSError, ValueError, TypeError) as error:
        raise SetupError(
            f"{run_dir / SITE_FILE} cannot be read: {format_reason(error)}; restore "
            "it, or delete it to count this run's bytes from 0"
        ) from error
    return content
