"""A process as a supervisor sees it, which does what the environment says.

STUB has a word for each rank: `well` takes three steps and ends; `waits` takes one and
goes on until it is ended; `asked` and a number is what it ends with when it is asked to
stop; a number is an exit code; the name of a signal is sent to itself after a step, at
the first start only; `back` and a number is killed at its first start, and the number
is its exit code at the second; `paced` goes on taking steps at its second start, until
it is asked to stop. STARTS is a folder, where each start leaves a file, and beside it
one that names its accelerators.
"""

import os
import signal
import sys
import time
from pathlib import Path

from diamond.runtime.base.processes.heartbeat import Heartbeat
from diamond.runtime.base.processes.peer_failure import die_with_parent


def wait_for_all(folder, processes):
    """Waits until none can be ended before it has left its file."""
    while len(list(folder.glob("rank-*.json"))) < processes:
        time.sleep(0.01)


def main():
    words = [word for word in sys.argv[1:] if word != "--resize"]
    options = dict(zip(words[::2], words[1::2], strict=True))
    die_with_parent(int(options["--parent"]))
    rank = int(options.get("--process-id", 0))
    word = os.environ["STUB"].split()[rank]
    starts = Path(os.environ["STARTS"])
    number = len(list(starts.glob(f"{rank}-*")))
    (starts / f"{rank}-{number}").write_text(str(os.getpid()))
    accelerators = os.environ["JAX_LOCAL_DEVICE_IDS"]
    (starts.parent / f"accelerators-{rank}-{number}").write_text(accelerators)
    file = Path(options["--heartbeat-file"])
    with Heartbeat(file).keep_writing() as heartbeat:
        heartbeat.start(0, 3)
        heartbeat.advance(1)
        heartbeat.write()
        wait_for_all(file.parent, int(options["--num-processes"]))
        if word.isdigit():
            heartbeat.set_exit_reason(f"it was told {word}")
            sys.exit(int(word))
        if word.startswith("back"):
            if number == 0:
                os.kill(os.getpid(), signal.SIGKILL)
            sys.exit(int(word.removeprefix("back")) if number == 1 else 0)
        if word.startswith("SIG") and number == 0:
            os.kill(os.getpid(), getattr(signal, word))
        if word == "waits":
            time.sleep(600)
        if word.startswith("asked"):
            asked = word.removeprefix("asked")
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(int(asked)))
            (starts / f"ready-{rank}").touch()
            time.sleep(600)
        if word == "paced" and number == 1:
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
            for step in range(2, 600):
                heartbeat.advance(step)
                heartbeat.write()
                time.sleep(0.1)
        heartbeat.advance(3)


if __name__ == "__main__":
    main()
