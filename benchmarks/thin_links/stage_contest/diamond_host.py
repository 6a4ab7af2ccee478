"""Runs `diamondc join` with the arguments that it gets, and leaves snapshots."""

import os

from benchmarks.thin_links.frontier import footing

footing.take(int(os.environ["RANK"]))

from typing import Any  # noqa: E402

import jax  # noqa: E402
import numpy as np  # noqa: E402

from benchmarks.thin_links.stage_contest.snapshots import write_snapshot  # noqa: E402
from diamond.runtime.actors.stages import member  # noqa: E402
from diamond.runtime.actors.stages.step import StageStepper  # noqa: E402
from diamond.runtime.cli.start import main  # noqa: E402


class _WatchedStepper(StageStepper):
    """Takes the usual steps, and leaves the average by its parameters' paths."""

    def train(self, *arguments: Any) -> None:
        stage, step = self._mailbox.host, int(self.state.step)
        if step == 0:
            write_snapshot(stage, 0, self._read_average)
        super().train(*arguments)
        write_snapshot(stage, step + 1, self._read_average)

    def _read_average(self) -> dict[str, np.ndarray]:
        tensors = self._program.island.context.plan.tensors
        pairs = zip(tensors, jax.tree.leaves(self.state.average), strict=True)
        return {x.path: np.asarray(leaf).reshape(x.shape) for x, leaf in pairs}


if __name__ == "__main__":
    member.StageStepper = _WatchedStepper
    main()
