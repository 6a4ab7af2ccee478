"""What a pipeline's codec costs in processor time, and what it does to a real model.

    python -m benchmarks.fine_tuning.pipeline_codecs time [--blocks N]
    python -m benchmarks.fine_tuning.pipeline_codecs gradient [CODEC ...]
    python -m benchmarks.fine_tuning.pipeline_codecs tuning
        [--model NAME] [--steps N] [--seed N]

`time` takes steps of two stages of width 576 in turn with and without `rotated`, and
then times the codec alone. `gradient` cuts SmolLM2-135M-Instruct in four, and compares
one forward and backward pass through each codec with the exact pass. `tuning` tunes
that model, or another from the Hugging Face hub, with LoRA on chats, exactly and
through 4 bits, and compares the held-out losses. The last two download the model.
"""

import argparse
import functools
import json
import tempfile
import time
from collections.abc import Callable
from operator import itemgetter
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from huggingface_hub import snapshot_download
from jax.flatten_util import ravel_pytree

import diamond
from benchmarks.common.interleave import compared
from benchmarks.fine_tuning import job
from diamond.compiler.parallelism.layers.group import apply_linear
from diamond.compiler.parallelism.model_axes import UNSHARDED
from diamond.compiler.parallelism.stages.messages import decode_message, encode_message
from diamond.compiler.parallelism.stages.stacked_blocks import BLOCKS, drop_blocks
from diamond.dsl.emit import parse_term
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session

FOUR_BITS = "rotated(bits = 4)"
CODECS = (
    *(f"rotated(bits = {bits})" for bits in range(8, 1, -1)),
    "int8",
    *(f"cast(to = {dtype})" for dtype in ("bf16", "fp8_e4m3", "fp8_e5m2")),
)
CUTS = 8, 15, 23
MICROBATCHES = 4
# A step takes about 8 packed chats, so a run of the default length repeats none.
NUM_CHATS, NUM_HELD_OUT = 512, 48
TIMED = """
model transformer {{ layers = {layers}; width = 576; heads = 9; context = 128 }}
data text {{ batch = {microbatches} }}
mesh {{ stage = 2 }}
parallelism {{
  pipeline(microbatches = {microbatches}, compression = {codec}) over stage
}}
"""
TUNED = f"""
model transformer {{{{ context = {{context}} }}}}
data chats {{{{ files = "{job.CHATS}"; held_out = "{job.HELD_OUT}"; {{data}} }}}}
train {{{{ pretrained = "{job.BASE}"; {{train}} }}}}
mesh {{{{ stage = {{stages}} }}}}
parallelism {{{{ pipeline(microbatches = 2, compression = {{codec}}) over stage }}}}
"""


@functools.partial(jax.jit, static_argnums=(0, 1))
def round_trip(codec: Any, is_gradient: bool, x: jax.Array) -> jax.Array:
    """Returns what the neighboring stage decodes."""
    message = encode_message(codec, x, is_gradient=is_gradient)
    # Across a link, XLA cannot fuse the decoding with the encoding either.
    message = jax.lax.optimization_barrier(message)
    return decode_message(codec, message, x, is_gradient=is_gradient)


def count_seconds(run: Callable[[], Any]) -> float:
    """Returns the processor time of all threads for one call."""
    start = time.process_time()
    jax.block_until_ready(run())
    return time.process_time() - start


def make_step(codec: str, num_blocks: int) -> Callable[[], float]:
    """Returns a function that takes a step, and returns its processor time."""
    text = TIMED.format(layers=2 * num_blocks, microbatches=MICROBATCHES, codec=codec)
    scheme = load_text(text)[0]
    program, batch = diamond.compile(scheme), diamond.open_data(scheme, ".").batch_at(0)
    states = [program.init(jax.random.key(0))]

    def step() -> Any:
        states.append(program.step(states.pop(), batch)[0])
        return states

    return functools.partial(count_seconds, step)


def time_coding(num_blocks: int) -> None:
    """Prints the codec's share of a step in two ways, of which the second is finer."""
    coded, plain = (make_step(codec, num_blocks) for codec in (FOUR_BITS, "none"))
    ratio = compared(coded, plain, pairs=9)
    print(
        f"a step with and without: {ratio.ours:.3f} s, {ratio.theirs:.3f} s, ratio "
        f"{ratio.median:.3f} ({ratio.low:.3f} to {ratio.high:.3f})"
    )
    x, codec = jax.random.normal(jax.random.key(0), (1, 128, 576)), diamond.Rotated(4)
    # Both stages code at every tick: M times forward, and M + 1 times backward.
    directions = 2 * ([False] * MICROBATCHES + [True] * (MICROBATCHES + 1))
    share = compared(
        lambda: count_seconds(lambda: [round_trip(codec, d, x) for d in directions]),
        coded,
        pairs=5,
    )
    print(
        f"its messages alone: {share.ours:.4f} s, {share.median:.1%} of the step "
        f"({share.low:.1%} to {share.high:.1%})"
    )


def prepare(root: Path, model: str, seed: int) -> None:
    """Writes the chats, and links to the model's files."""
    job.write_chats(root, seed, NUM_CHATS, NUM_HELD_OUT)
    files = ["*.json", "*.jinja", "model.safetensors"]
    (root / job.BASE).symlink_to(snapshot_download(model, allow_patterns=files))


def load(root: Path, num_stages: int, codec: str, train: str = "") -> diamond.Scheme:
    """Returns the scheme for the files that `prepare` wrote."""
    base, path = root / job.BASE, root / "tune.diamond"
    context, data = job.CONTEXT, f"batch = {job.BATCH}"
    if json.loads((base / "config.json").read_text())["model_type"] == "gpt2":
        # GPT-2 has no chat template, and gets one chat in each row instead of several.
        context, data = context // 2, f"batch = {2 * job.BATCH}; template = plain"
    settings = {"context": context, "data": data, "train": train}
    path.write_text(TUNED.format(stages=num_stages, codec=codec, **settings))
    return diamond.load(path)


def compare_gradients(root: Path, codecs: list[str]) -> None:
    """Prints each codec's effect on the loss and on the first stage's gradient."""
    prepare(root, job.MODEL, seed=0)
    session = open_session(load(root, 2, "none"), root, engine=None)
    task, batch = session.task, session.data.batch_at(0)
    zeros = jax.tree.map(jnp.zeros_like, task.abstract_params())
    params, parts = task.load_weights(zeros), task.pipeline_parts(UNSHARDED)
    ends, stack = drop_blocks(params), params[BLOCKS]
    num_blocks = len(jax.tree.leaves(stack)[0])
    blocks = [jax.tree.map(itemgetter(index), stack) for index in range(num_blocks)]
    embedded = parts.embed(ends, None, batch)[0]
    apply_block = jax.jit(lambda block, x: parts.block(block, None, x, batch)[0][0])
    apply_head = jax.jit(lambda ends, x: parts.head_loss(ends, None, x, batch)[0])

    def differentiate(codec: Any) -> tuple[float, np.ndarray]:
        def compute_loss(first_stage: list[Any]) -> jax.Array:
            x = embedded
            for index, block in enumerate([*first_stage, *blocks[CUTS[0] :]]):
                if codec and index in CUTS:
                    ways = (functools.partial(round_trip, codec, d) for d in (0, 1))
                    x = apply_linear(*ways, x)
                x = apply_block(block, x)
            return apply_head(ends, x)["loss"]

        loss, gradient = jax.value_and_grad(compute_loss)(blocks[: CUTS[0]])
        return float(loss), np.asarray(ravel_pytree(gradient)[0], np.float64)

    exact_loss, exact = differentiate(None)
    padding = np.mean(np.asarray(batch["x"]) < 0)
    print(f"exact: loss {exact_loss:.4f}, with {padding:.0%} padding", flush=True)
    for text in codecs:
        loss, gradient = differentiate(parse_term("pipeline_compression", text))
        cosine = gradient @ exact / np.linalg.norm(gradient) / np.linalg.norm(exact)
        print(f"{text}: loss {loss - exact_loss:+.4f}, cosine {cosine:.4f}", flush=True)


def compare_tuning(
    root: Path, model: str, num_stages: int, num_steps: int, seed: int
) -> None:
    """Prints the initial held-out loss, and compares both runs' final losses."""
    prepare(root, model, seed)
    train = (
        f"adapt = lora(rank = {job.RANK}, alpha = {job.ALPHA}); clip = 1.0; "
        f"optimizer = adam(lr = warmup_cosine(peak = {job.LEARNING_RATE}, warmup = 1))"
        f"; steps = {num_steps}; seed = {seed}"
    )
    losses = []
    for codec in (FOUR_BITS, "none"):
        start = time.process_time()
        session = open_session(load(root, num_stages, codec, train), root)
        program, state = session.program, session.program.init(jax.random.key(seed))
        if not losses:  # Evaluation takes no codec, so both runs start from this loss.
            before = program.evaluate(state, session.data.held_out())["loss"]
            print(f"before tuning: held-out loss {before:.4f}", flush=True)
        for step in range(num_steps):
            state, metrics = program.step(state, session.data.batch_at(step))
            print(f"  step {step}: {np.mean(metrics['loss']):.4f}", flush=True)
        losses.append(program.evaluate(state, session.data.held_out())["loss"])
        seconds = time.process_time() - start
        print(f"{codec}: held-out loss {losses[-1]:.4f}, {seconds:.0f} s", flush=True)
    print(f"4 bits against exact: {losses[0] / losses[1] - 1:+.2%}")


def main() -> None:
    """Runs the part that the command line names."""
    parser = argparse.ArgumentParser("python -m benchmarks.fine_tuning.pipeline_codecs")
    parser.add_argument("part", choices=("time", "gradient", "tuning"))
    parser.add_argument("codecs", nargs="*", default=CODECS)
    parser.add_argument("--blocks", type=int, default=1, help="of each stage")
    parser.add_argument("--stages", type=int, default=4)
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--model", default=job.MODEL, help="to tune")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    jax.config.update("jax_num_cpu_devices", max(2, options.stages))
    if options.part == "time":
        return time_coding(options.blocks)
    with tempfile.TemporaryDirectory() as folder:
        if options.part == "gradient":
            return compare_gradients(Path(folder), options.codecs)
        sizes = options.stages, options.steps
        return compare_tuning(Path(folder), options.model, *sizes, options.seed)


if __name__ == "__main__":
    main()
