"""Records the packet loss of uploads for `diamondc status`, and suggests remedies.

`serve` and `join` keep the file only while they run, and while packets are being lost.
"""

import contextlib
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from diamond.runtime.base.storage import files
from diamond.runtime.base.storage.untrusted_json import from_json, parse_json

FOLDER = "sites"
LOSS_FILE = "packet_loss.json"
MAX_FILE_BYTES = 2**22


@dataclass(frozen=True, slots=True)
class PacketLoss:
    """The recent loss on the worst of one machine's connections.

    Attributes:
        share: The part of its packets that the machine had to send again.
        has_bbr: Whether the connection has BBR, which bears loss better than CUBIC.
        site: The site that has reported the loss, or None if it is this machine's own.
    """

    share: float
    has_bbr: bool
    site: int | None = None

    def describe(self) -> str:
        """Returns a line for the user, with what helps."""
        sender = "this machine" if self.site is None else f"site {self.site}"
        advice = (
            f"the congestion control BBR bears that far better, so run `sudo modprobe "
            f"tcp_bbr` at {sender}, which needs no restart"
        )
        if self.has_bbr:
            advice = (
                "BBR is in use already, so try a cable instead of Wi-Fi, or give "
                "`join` an --upload-limit below the line's rate"
            )
        return (
            f"{self.share:.1%} of the packets that {sender} sends are being lost, "
            f"which can slow its upload severely; {advice}"
        )


def write_packet_loss(run_dir: Path, losses: Sequence[PacketLoss]) -> None:
    """Records the losses. Errors are ignored, since the file is only informative."""
    with contextlib.suppress(OSError):
        if losses:
            text = json.dumps([asdict(loss) for loss in losses])
            files.write_atomic(run_dir / FOLDER, LOSS_FILE, text.encode())
        else:
            (run_dir / FOLDER / LOSS_FILE).unlink()


def read_packet_loss(run_dir: Path) -> tuple[PacketLoss, ...]:
    """Returns the recorded losses, or none if the file is missing or damaged."""
    with contextlib.suppress(OSError, ValueError):
        data = files.read_regular(run_dir / FOLDER, LOSS_FILE, MAX_FILE_BYTES)
        return tuple(from_json(parse_json(data), list[PacketLoss]))
    return ()
