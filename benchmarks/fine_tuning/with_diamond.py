"""Diamond's side, in a process of its own: `diamond|export ROOT SEED`."""

import itertools
import json
import sys
import time
from pathlib import Path
from typing import Any
from unittest import mock

import jax
import numpy as np
from flax import nnx
from flax.traverse_util import flatten_dict

import diamond
from benchmarks.fine_tuning import job
from diamond.runtime.assembly.session import open_session
from diamond.runtime.extensions.external_models.pretrained.hugging_face import (
    write_adapter,
)

# The optimizer has TRL's defaults.
SCHEME = f"""
model transformer {{ context = {job.CONTEXT} }}
data chats {{ files = "{job.CHATS}"; held_out = "{job.HELD_OUT}"; batch = {job.BATCH} }}
train {{
  pretrained = "{job.BASE}"
  adapt      = lora(rank = {job.RANK}, alpha = {job.ALPHA})
  optimizer  = adam(lr = {job.LEARNING_RATE})
  clip       = 1.0
  steps      = 1 epochs
  seed       = SEED
}}
"""


def _run(root: Path, seed: str) -> diamond.TrainingResult:
    (root / "tune.diamond").write_text(SCHEME.replace("SEED", seed))
    return diamond.run(diamond.load(root / "tune.diamond"), root / "diamond", root)


def train(root: Path, seed: str) -> None:
    """Trains with `diamond.run`, which also writes the base and a checkpoint."""
    ends, evaluations = [], []
    take_step, evaluate = diamond.Program.step, diamond.Program.evaluate_parts

    def take_timed_step(*arguments: Any) -> Any:
        outputs = jax.block_until_ready(take_step(*arguments))
        ends.append(time.process_time())
        return outputs

    def evaluate_timed(*arguments: Any, **options: Any) -> Any:
        start, parts = time.process_time(), evaluate(*arguments, **options)
        evaluations.append((time.process_time() - start, parts[0]["loss"]))
        return parts

    with mock.patch.multiple(
        diamond.Program, step=take_timed_step, evaluate_parts=evaluate_timed
    ):
        _run(root, seed)
    seconds, losses = zip(*evaluations, strict=True)
    job.report(ends, seconds[0], losses)
    _write_start(root)


def write_initial_adapters(session: Any, state: Any, root: Path) -> None:
    """Writes the adapters of a state, for `peft` to start from."""
    params = flatten_dict(session.program.params(state))
    tensors = {".".join(map(str, path)): np.asarray(x) for path, x in params.items()}
    write_adapter(session.scheme, tensors, root / job.START, None)


def _write_start(root: Path) -> None:
    """Writes the initial adapters, and the input tokens of each step's chats."""
    session = open_session(diamond.load(root / "tune.diamond"), root)
    scheme, program = session.scheme, session.program
    state = program.init(jax.random.key(scheme.train.seed))
    write_initial_adapters(session, state, root)
    batches = []
    for step in range(scheme.train.steps):
        tokens = session.data.batch_at(step)["x"].ravel().tolist()
        runs = itertools.groupby(tokens, lambda token: token >= 0)
        batches.append([list(run) for is_chat, run in runs if is_chat])
    (root / job.BATCHES).write_text(json.dumps(batches))


def export(root: Path, seed: str) -> None:
    """Exports a finished run both ways, and saves the logits of its own model."""
    model = _run(root, seed).load_model()
    diamond.export(root / "diamond", root / "merged")
    diamond.export(root / "diamond", root / "adapter", adapter=True)
    tokens = np.array([job.PROBE])
    np.save(root / "logits.npy", nnx.jit(lambda model: model(tokens))(model))


if __name__ == "__main__":
    {"diamond": train, "export": export}[sys.argv[1]](Path(sys.argv[2]), sys.argv[3])
