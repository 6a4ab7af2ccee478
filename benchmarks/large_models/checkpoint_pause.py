"""Times the part of a stage's checkpoint for which its training has to pause.

    python -m benchmarks.large_models.checkpoint_pause FOLDER

The state has adapters of rank 16 for 27 blocks of Llama 3 70B, and AdamW's moments.
"""

import argparse
import tempfile
import time
from pathlib import Path

import jax
import numpy as np

from diamond.runtime.core.checkpoints import CheckpointStore

RANK = 16
NUM_BLOCKS = 27
# These are the inputs and the outputs of a block's four matrices.
SIDES = (8192, 10240, 8192, 8192, 8192, 57344, 28672, 8192)


def main() -> None:
    """Prints the seconds of the pause and of the whole save, a few times."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path)
    values = np.random.default_rng(0).standard_normal((max(SIDES), RANK), np.float32)
    state = [jax.device_put(values[:side]) for side in SIDES * NUM_BLOCKS * 3]
    print(f"{len(state)} arrays, {sum(x.nbytes for x in state) / 1e6:.0f} MB")
    print("| pause, wall | pause, processor | save, wall | save, processor |")
    with tempfile.TemporaryDirectory(dir=parser.parse_args().folder) as folder:
        store = CheckpointStore(Path(folder))
        for step in range(1, 4):
            start = read_clocks()
            finish = store.start_save(step, state, {})
            pause = read_clocks() - start
            finish()
            seconds = *pause, *(read_clocks() - start)
            print("|", " | ".join(f"{x:.2f}" for x in seconds), "|", flush=True)


def read_clocks() -> np.ndarray:
    """Returns the wall clock and the processor's."""
    return np.array([time.monotonic(), time.process_time()])


if __name__ == "__main__":
    main()
