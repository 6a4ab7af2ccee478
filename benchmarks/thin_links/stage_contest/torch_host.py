"""Trains one stage of a rival with `torch.distributed.pipelining`, until it is killed.

Its argument is a file with a pickled recipe and schedule.
"""

import os

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")

import gc
import itertools
import pickle
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import pipelining

from benchmarks.thin_links.frontier import footing
from benchmarks.thin_links.stage_contest.snapshots import write_snapshot
from benchmarks.thin_links.stage_contest.torch_stages import (
    CODECS,
    Codec,
    Recipe,
    Stage,
    Updater,
    compute_loss,
    make_stages,
)
from benchmarks.thin_links.stage_contest.trials import (
    BATCH,
    CONTEXT,
    NUM_STAGES,
    Schedule,
)

SCHEDULES = {"gpipe": pipelining.ScheduleGPipe, "1f1b": pipelining.Schedule1F1B}
# A host may wait for minutes while the others compile.
TIMEOUT = timedelta(hours=1)


class CodedStage(pipelining.PipelineStage):
    """A stage whose messages cross the link in a codec for each direction.

    The schedules ask a stage for its sends and receives, whose tensors are replaced by
    packed ones here. A received one is unpacked just before the pass that reads it.
    """

    def __init__(self, codecs: tuple[Codec, Codec], *arguments: Any, **shapes: Any):
        super().__init__(*arguments, **shapes)
        self._forward, self._backward = codecs
        # By codec's direction and microbatch: the stage's buffer, and what is received.
        self._awaited: dict[tuple[str, int], tuple[torch.Tensor, torch.Tensor]] = {}

    def get_fwd_send_ops(self, chunk: int) -> list[dist.P2POp]:
        """Returns the send of a microbatch's packed activations."""
        return _pack(super().get_fwd_send_ops(chunk), self._forward)

    def get_bwd_send_ops(self, chunk: int) -> list[dist.P2POp]:
        """Returns the send of their packed gradients."""
        return _pack(super().get_bwd_send_ops(chunk), self._backward)

    def get_fwd_recv_ops(self, chunk: int) -> list[dist.P2POp]:
        """Returns the receive of a microbatch's packed activations."""
        operations = super().get_fwd_recv_ops(chunk)
        return self._await(operations, self._forward, ("forward", chunk))

    def get_bwd_recv_ops(self, chunk: int) -> list[dist.P2POp]:
        """Returns the receive of their packed gradients."""
        operations = super().get_bwd_recv_ops(chunk)
        return self._await(operations, self._backward, ("backward", chunk))

    def forward_one_chunk(self, chunk: int, *arguments: Any, **options: Any) -> Any:
        """Unpacks a microbatch's activations, and runs its forward pass."""
        self._unpack(self._forward, ("forward", chunk))
        return super().forward_one_chunk(chunk, *arguments, **options)

    def backward_one_chunk(self, chunk: int, *arguments: Any, **options: Any) -> Any:
        """Unpacks a microbatch's gradients, and runs its backward pass."""
        self._unpack(self._backward, ("backward", chunk))
        return super().backward_one_chunk(chunk, *arguments, **options)

    def _await(
        self, operations: list[dist.P2POp], codec: Codec, key: tuple[str, int]
    ) -> list[dist.P2POp]:
        for operation in operations:
            *tokens, num_values = operation.tensor.shape
            packed = torch.empty(
                *tokens, codec.count_bytes(num_values), dtype=torch.uint8
            )
            self._awaited[key], operation.tensor = (operation.tensor, packed), packed
        return operations

    def _unpack(self, codec: Codec, key: tuple[str, int]) -> None:
        if key in self._awaited:
            buffer, packed = self._awaited.pop(key)
            buffer.data.copy_(codec.unpack(packed))


def _pack(operations: list[dist.P2POp], codec: Codec) -> list[dist.P2POp]:
    for operation in operations:
        operation.tensor = codec.pack(operation.tensor.detach())
    return operations


def open_pipeline(recipe: Recipe, schedule: Schedule, stage: Stage, rank: int) -> Any:
    """Returns PyTorch's schedule for one stage."""
    shape = BATCH // schedule.num_microbatches, CONTEXT
    tokens = torch.zeros(shape, dtype=torch.long)
    values = torch.zeros(*shape, recipe.trial.shape.narrow, requires_grad=True)
    inputs = tokens if stage.is_first else values
    outputs = stage(inputs, tokens)
    if schedule.is_compiled:
        stage.compile(dynamic=False)
    coded = CodedStage(
        CODECS[recipe.trial.model],
        stage,
        rank,
        NUM_STAGES,
        torch.device("cpu"),
        input_args=inputs,
        output_args=outputs,
    )
    return SCHEDULES[schedule.kind](coded, schedule.num_microbatches, compute_loss)


def main() -> None:
    """Trains."""
    rank = int(os.environ["RANK"])
    footing.take(rank)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # As XLA does.
    recipe, schedule = pickle.loads(Path(sys.argv[1]).read_bytes())
    torch.manual_seed(recipe.trial.seed * NUM_STAGES + rank)
    dist.init_process_group("gloo", timeout=TIMEOUT)
    stage = make_stages(recipe)[rank]
    pipeline = open_pipeline(recipe, schedule, stage, rank)
    updater = Updater([stage], recipe.optimizer)

    def compute_gradients(step: int) -> None:
        tokens, targets = recipe.read_batch(step)
        pipeline.step(
            *[tokens] * stage.is_first,
            target=targets if stage.is_last else None,
            return_outputs=False,
            tokens=tokens,
        )

    def read_average() -> list[Any]:
        return [x.numpy() for x in updater.average]

    # A step that does not count compiles the stages, and lets TCP find the rate.
    compute_gradients(0)
    stage.zero_grad()
    gc.freeze()  # Or a collection would walk the compiler's many objects.
    dist.barrier()
    write_snapshot(rank, 0, read_average)
    for step in itertools.count():
        compute_gradients(step)
        updater.update(step)
        write_snapshot(rank, step + 1, read_average)


if __name__ == "__main__":
    main()
