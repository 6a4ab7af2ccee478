"""Measures what the check of the frozen weights costs, at the width of Llama 3 8B.

    python -m benchmarks.large_models.frozen_check [--device rtx4090]

Steps and checks alternate, and each is timed in processor seconds. With `--device`, the
checksum is instead compiled for the largest arrays of Llama 3 70B, to show its memory.
"""

import argparse
import statistics
import tempfile
import time
from pathlib import Path

import jax

import diamond
from benchmarks.large_models import random_llama
from diamond.dsl.vocabulary.hardware import Device
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.processes import frozen_check
from diamond.runtime.base.targets import describe_devices

NUM_TOKENS = 256
NUM_PAIRS = 3
SCHEME = """
model transformer { context = %d }
data text { files = "text.txt"; tokenizer = "base/tokenizer.json"; batch = 1 }
train { pretrained = "base"; adapt = lora(rank = 16, base = %s) }
"""
ARRAYS = {
    "an embedding": ((1, 128256, 8192), "bfloat16"),
    "a kernel in fp32": ((1, 8192, 28672), "float32"),
    "the codes of 27 kernels in NF4": ((1, 27, 4096, 28672), "uint8"),
    "their scales": ((1, 27, 128, 28672), "float32"),
}


def time_check(folder: Path, base: str) -> None:
    """Prints the time of a check, and its share of a step's."""
    path = folder / "tuning.diamond"
    path.write_text(SCHEME % (NUM_TOKENS, base))
    session = open_session(diamond.load(path), folder)
    program = session.program
    batch = session.data.batch_at(0)
    state = program.init(jax.random.key(0))
    _, frozen = program.executables.frozen.split(state.params)
    frozen_check.record_checksums(frozen)
    state, _ = jax.block_until_ready(program.step(state, batch))
    checks = []
    ratios = []
    for _ in range(NUM_PAIRS):
        start = time.process_time()
        state, _ = jax.block_until_ready(program.step(state, batch))
        middle = time.process_time()
        frozen_check.check_frozen(state.params, int(state.step))
        checks.append(time.process_time() - middle)
        ratios.append(checks[-1] / (middle - start))
    megabytes = sum(x.nbytes for x in jax.tree.leaves(frozen)) / 1e6
    print(
        f"{base}: {megabytes:.0f} MB in {statistics.median(checks):.3f} s, or "
        f"{statistics.median(ratios):.2%} ({min(ratios):.2%} to {max(ratios):.2%}) "
        f"of a step of {NUM_TOKENS} tokens"
    )


def compile_check(device: Device) -> None:
    """Prints the temporary memory of each array's checksum."""
    sharding = jax.sharding.make_single_device_sharding(describe_devices(device, 1)[0])
    for name, (shape, dtype) in ARRAYS.items():
        array = jax.ShapeDtypeStruct(shape, dtype, sharding=sharding)
        sizes = frozen_check.sum_bits.lower(array).compile().memory_analysis()
        assert sizes is not None
        print(
            f"{name}: {sizes.temp_size_in_bytes:,} bytes beside "
            f"{sizes.argument_size_in_bytes:,}"
        )


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device")
    if device := parser.parse_args().device:
        compile_check(device)
        return
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        random_llama.write_llama(folder / "base", "block")
        (folder / "text.txt").write_text("w1 w2 w3 w4 w5 w6 w7 " * 3000)
        for base in ("nf4", "bf16"):
            time_check(folder, base)


if __name__ == "__main__":
    main()
