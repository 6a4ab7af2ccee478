"""A pretrained model with LoRA on a base in NF4, as cheap to tune as a CPU allows.

The layers, the weights, the adapters and the loss are Diamond's, but no engine runs
them. The base is widened to fp32 once, and no product is computed twice. Python loops
over one compiled block, so a new seed or codec compiles nothing of the model again.
"""

import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from flax.traverse_util import flatten_dict, unflatten_dict
from huggingface_hub import snapshot_download

import diamond
from benchmarks.fine_tuning import job
from diamond.compiler.parallelism.model_axes import UNSHARDED
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS, drop_blocks
from diamond.compiler.step.task import Batch, make_zeros
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.tasks.task import make_task

Weights = dict[str, jax.Array]  # These are some of one block's arrays, by their paths.
PEAK_RATE = 3e-4
SCHEME = f"""
model transformer {{ context = 256 }}
data chats {{ files = "{job.CHATS}"; batch = 1; held_out = 0.1
  split = position; long = cut }}
train {{ pretrained = "{job.BASE}"; adapt = lora(rank = 16, base = nf4) }}
mesh {{ site = 3 }}
parallelism {{ pipeline(microbatches = 1) over site }}
"""


class Cut(NamedTuple):
    """What arrives at the other side of the cut between two stages.

    Attributes:
        forward: Maps activations to those that the next stage decodes.
        backward: Maps a gradient, and those decoded activations, to the gradient that
            the previous stage decodes. If it is None, no gradient is sent.
    """

    forward: Callable[[jax.Array], jax.Array] = lambda x: x
    backward: Callable[[jax.Array, jax.Array], jax.Array] | None = lambda dx, x: dx


def prepare_files(root: Path, model: str, chats: Path) -> None:
    """Puts the chats into `root`, with a link to a model's folder or its download."""
    shutil.copy(chats, root / job.CHATS)
    if not Path(model).is_dir():
        model = snapshot_download(model, allow_patterns=job.FILES)
    (root / job.BASE).symlink_to(Path(model).resolve())


class StagedModel:
    """The model and the chats that `prepare_files` has put into a directory."""

    def __init__(self, root: Path) -> None:
        (root / "tune.diamond").write_text(SCHEME)
        session = open_session(diamond.load(root / "tune.diamond"), root, engine=None)
        self._task = task = session.task
        self.data = session.data
        # These are the first blocks of the second and the third stage.
        self.cut_blocks = list(accumulate(task.stage_blocks))[:-1]

        params = task.load_weights(make_zeros(task.abstract_params()))
        self._ends = drop_blocks(params)
        self._bases = self._list_blocks(params, are_adapters=False)
        for index, base in enumerate(self._bases):
            for path, kernel in base.items():
                if packing := task.packings.get(f"{BLOCKS}/{index}/{path}"):
                    base[path] = jnp.asarray(packing.unpack(np.asarray(kernel)))

        # The block of a scheme without `base` takes the widened kernels.
        train = session.scheme.train
        train = replace(train, adapt=replace(train.adapt, base=None))
        wide_task = make_task(replace(session.scheme, train=train), self.data)
        block = wide_task.pipeline_parts(UNSHARDED).block
        parts = task.pipeline_parts(UNSHARDED)

        def apply_block(base: Weights, batch: Batch, adapter: Weights, x: Any) -> Any:
            return block(unflatten_dict(base | adapter, sep="/"), None, x, batch)[0][0]

        def compute_loss(x: jax.Array, ends: Any, batch: Batch) -> jax.Array:
            return parts.head_loss(ends, None, x, batch)[0]["loss"]

        # Without a policy, JAX would copy each kernel for the backward pass.
        policy = jax.checkpoint_policies.dots_saveable
        self._apply_block = jax.jit(
            jax.checkpoint(apply_block, policy=policy, prevent_cse=False)
        )
        self._embed = jax.jit(lambda ends, batch: parts.embed(ends, None, batch)[0])
        self._differentiate_head = jax.jit(jax.value_and_grad(compute_loss))
        self._init_adapters = jax.jit(
            lambda key: self._list_blocks(task.init(key), are_adapters=True)
        )

    def _list_blocks(self, params: Any, *, are_adapters: bool) -> list[Weights]:
        """Returns each block's adapters, or else its frozen weights."""
        blocks = nnx.to_pure_dict(nnx.State(self._task.export(params)))[BLOCKS]
        return [
            {
                path: array
                for path, array in flatten_dict(blocks[index], sep="/").items()
                if ("/adapter/" in path) == are_adapters
            }
            for index in range(len(blocks))
        ]

    def differentiate(
        self, adapters: list[Weights], batch: Batch, cuts: list[Cut]
    ) -> dict[int, Weights]:
        """Returns the adapters' gradients, for each block that a gradient reaches."""
        cut_before = dict(zip(self.cut_blocks, cuts, strict=True))
        x = self._embed(self._ends, batch)
        passes = []
        for index, base in enumerate(self._bases):
            received = cut_before.get(index, Cut()).forward(x)
            apply_block = partial(self._apply_block, base, batch)
            x, pull_back = jax.vjp(apply_block, adapters[index], received)
            passes.append((received, pull_back))

        _, dx = self._differentiate_head(x, self._ends, batch)
        gradients = {}
        for index in reversed(range(len(passes))):
            received, pull_back = passes.pop()
            gradients[index], dx = pull_back(dx)
            send = cut_before.get(index, Cut()).backward
            if send is None:
                break
            dx = send(dx, received)
        return gradients

    def tune(self, cuts: list[Cut], *, seed: int, num_steps: int) -> list[Weights]:
        """Returns tuned adapters. The seed draws their start and the rows' order."""
        schedule = optax.warmup_cosine_decay_schedule(
            init_value=0,
            peak_value=PEAK_RATE,
            warmup_steps=num_steps // 20,
            decay_steps=num_steps,
        )
        optimizer = optax.adamw(schedule)

        @jax.jit
        def update(adapter: Weights, state: Any, gradient: Weights) -> Any:
            change, state = optimizer.update(gradient, state, adapter)
            return optax.apply_updates(adapter, change), state

        data = replace(self.data, seed=seed)
        adapters = self._init_adapters(jax.random.key(seed))
        states = [optimizer.init(adapter) for adapter in adapters]
        for step in range(num_steps):
            gradients = self.differentiate(adapters, data.batch_at(step), cuts)
            for index, gradient in gradients.items():
                adapters[index], states[index] = update(
                    adapters[index], states[index], gradient
                )
            jax.block_until_ready(adapters)
            print(f"step {step + 1} of {num_steps}", end="\r", flush=True)
        return adapters

    def evaluate(self, adapters: list[Weights]) -> tuple[list[float], list[int]]:
        """Returns each held-out row's loss without a codec, and its counted tokens."""
        held_out = self.data.held_out()
        losses = []
        for row in range(len(held_out["x"])):
            batch = {name: rows[row : row + 1] for name, rows in held_out.items()}
            x = self._embed(self._ends, batch)
            for base, adapter in zip(self._bases, adapters, strict=True):
                x = self._apply_block(base, batch, adapter, x)
            losses.append(float(self._differentiate_head(x, self._ends, batch)[0]))
        return losses, np.sum(held_out["y"] >= 0, axis=1).tolist()
