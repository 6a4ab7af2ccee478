"""What a site remembers across restarts, in `site.json` of its run directory."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from diamond.runtime.federation.state_files import read_state, write_state
from diamond.runtime.storage.untrusted_json import check_type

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

    def __post_init__(self) -> None:
        check_type(int, self.bytes)

    def write(self, run_dir: Path) -> None:
        """Saves the file, or raises `SetupError`."""
        write_state(run_dir, SITE_FILE, self)


def read_site_file(run_dir: Path) -> SiteFile:
    """Returns the content of the file, or that of a new one if there is none.

    Raises:
        SetupError: If the file is damaged, since the count of bytes must not restart.
    """
    remedy = "restore it, or delete it to count this run's bytes from 0"
    return read_state(run_dir, SITE_FILE, SiteFile, max_bytes=MAX_BYTES, remedy=remedy)
