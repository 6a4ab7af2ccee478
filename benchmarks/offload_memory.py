"""Device memory of Llama 3's 8B shape on one `a100` under `offload`, by XLA's compiler.

Nothing is run. It needs the GPU compiler (`make compilers`) and no GPU:

    JAX_PLATFORMS=cpu PYTHONPATH=.venv/compilers python -m benchmarks.offload_memory

Arguments are overrides as after `--set`, such as `train.offload=optimizer`.
"""

import sys
from pathlib import Path
from typing import Any

import jax
from jax.sharding import NamedSharding, PartitionSpec

import diamond
from diamond.compiler.compat import get_compiler_options
from diamond.compiler.offload.sections import select_block
from diamond.compiler.passes.count_memory import count_bytes
from diamond.compiler.program.offloaded import StreamedExecutables
from diamond.compiler.program.program import Program
from diamond.runtime import targets
from diamond.runtime.tasks.task import make_task

EXAMPLE = Path(__file__).parent.parent / "examples" / "offload.diamond"
SHAPE = (
    "model.layers=32",
    "model.width=4096",
    "model.heads=32",
    "model.kv_heads=8",
    "model.expansion=3.5",
    "model.context=8192",
    "model.vocabulary=128256",
    "data.batch=8",
    "train.accumulate=8",
    "train.remat=offload",
    "train.precision=bf16",
    "hardware.device=a100",
)


def measure_other_programs(program: Program) -> dict[str, int]:
    """Returns the bytes of the largest initializers, and of an evaluation."""
    task, sharding = program.task, NamedSharding(program.mesh, PartitionSpec())

    def count(function: Any, *arguments: Any) -> tuple[int, Any]:
        shapes = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding),
            arguments,
        )
        lowered = jax.jit(function, out_shardings=sharding).lower(*shapes)
        memory: Any = lowered.compile(
            get_compiler_options(program.mesh)
        ).memory_analysis()
        return memory.temp_size_in_bytes + memory.output_size_in_bytes, lowered.out_info

    key = jax.eval_shape(lambda: jax.random.key(0))
    sizes = {
        "initializing a block": count(lambda k: task.init(k)["blocks"]["7"], key)[0],
        "initializing the head": count(lambda k: task.init(k)["head"], key)[0],
    }
    params, batch = task.abstract_params(), program.executables.batch_shapes
    layers = select_block(params, 0)
    assert isinstance(program.executables, StreamedExecutables)
    embed, *others = program.executables.sections
    embedding, x = count(embed, layers, None, batch)
    within = [count(f, layers, x, batch)[0] for f in others]
    # The next block arrives while one computes.
    held = count_bytes([layers, layers["blocks"], x])
    return sizes | {"evaluating": held + max(embedding, *within)}


def main() -> None:
    """Prints `explain`, and the compiler's figures."""
    scheme = diamond.load(EXAMPLE, [*SHAPE, *sys.argv[1:]])
    data = diamond.open_data(scheme, EXAMPLE.parent)
    task = make_task(scheme, data)
    program = targets.compile_for_target(scheme, task, data.example_shapes())
    print(program.explain(), program.certify(), sep="\n\n", flush=True)
    sizes = {"a step": targets.count_compiled_bytes(program)}
    if scheme.train.offload == "parameters":
        sizes |= measure_other_programs(program)
    for name, size in sizes.items():
        print(f"{name}: {size / 2**30:.1f} GiB")


if __name__ == "__main__":
    main()
