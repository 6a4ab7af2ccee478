r"""The time and the memory that a codec takes at the middle of three stages.

Nothing is run. It needs the GPU compiler (`make compilers`), but no GPU:

    JAX_PLATFORMS=cpu PYTHONPATH=.venv/compilers \
        python -m benchmarks.large_models.stage_coding "rotated(gradient_bits = [1, 3])"

All coding of one microbatch is compiled without the blocks, and `roofline.py` prices
its kernels. Compare the seconds with those that `small_cards.py` gives a whole stage.
"""

import argparse
import json
from functools import partial

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from benchmarks.large_models.roofline import Schedule
from diamond.compiler.backend.compat import make_mesh
from diamond.compiler.kernels.compiling import compile_traced
from diamond.compiler.parallelism.stages.messages import (
    StageCodec,
    decode_message,
    encode_message,
)
from diamond.compiler.program.executables import add_shardings
from diamond.dsl.emit import parse_term
from diamond.dsl.vocabulary.queries.stages import select_cut
from diamond.runtime.base.targets import describe_devices


def price_coding(codec: StageCodec, like: jax.ShapeDtypeStruct, device: str) -> None:
    """Prints a line of JSON for each pass, whose activations are `like` this."""
    before = select_cut(codec, 0)
    after = select_cut(codec, 1)

    def forward(inputs: jax.Array, y: jax.Array) -> tuple[jax.Array, jax.Array]:
        x = decode_message(before, inputs, like, is_gradient=False)
        return x, encode_message(after, y, is_gradient=False)

    def backward(
        inputs: jax.Array, answer: jax.Array, dx: jax.Array
    ) -> list[jax.Array]:
        x = decode_message(before, inputs, like, is_gradient=False)
        dy = decode_message(after, answer, like, is_gradient=True)
        return [dy, encode_message(before, dx, is_gradient=True, activations=x)]

    inputs = jax.eval_shape(partial(encode_message, before, is_gradient=False), like)
    encode_answer = partial(encode_message, after, is_gradient=True)
    answer = jax.eval_shape(encode_answer, like, activations=like)
    mesh = make_mesh((1,), ("site",), describe_devices(device, 1))
    passes = {
        jax.jit(forward): [inputs, like],
        jax.jit(backward): [inputs, answer, like],
    }
    for function, shapes in passes.items():
        traced = function.trace(*add_shardings(shapes, PartitionSpec(), mesh))
        compiled = compile_traced(traced, mesh)
        line = {
            "pass": traced.fun_name,
            "seconds": round(
                Schedule(compiled.as_text(), device).estimate_seconds(), 5
            ),
            "MiB": round(compiled.memory_analysis().temp_size_in_bytes / 2**20),
        }
        print(json.dumps(line))


def main() -> None:
    """Prices the codec of the command line, by default for a row of Llama 3 70B."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("codec")
    parser.add_argument("--tokens", type=int, default=2048)
    parser.add_argument("--width", type=int, default=8192)
    parser.add_argument("--device", default="rtx4090")
    arguments = parser.parse_args()
    like = jax.ShapeDtypeStruct((1, arguments.tokens, arguments.width), jnp.bfloat16)
    codec = parse_term("pipeline_compression", arguments.codec)
    price_coding(codec, like, arguments.device)


if __name__ == "__main__":
    main()
