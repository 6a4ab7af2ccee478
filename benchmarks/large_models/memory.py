r"""The memory that Llama 3's shapes need on an `a100`, by `explain` and its compiler.

Nothing is run. It needs the GPU compiler (`make compilers`) and no GPU:

    JAX_PLATFORMS=cpu PYTHONPATH=.venv/compilers \
        python -m benchmarks.large_models.memory CASE

Each device of the axis of `zero` gets one sequence, except that `70B-published` has the
layout and the batch of torchtitan's run, on 256 `h100`.
"""

import argparse

import diamond
from diamond.compiler.program.footprints import HeldOut
from diamond.compiler.program.peak_memory import describe_peaks
from diamond.dsl.load import load_text
from diamond.runtime.base import targets
from diamond.runtime.core.tasks.task import make_task

SCHEME = """
model transformer {{
  {shape}; kv_heads = 8; expansion = 3.5; context = {tokens}; vocabulary = 128_256
}}
data text {{ batch = {batch} }}
train {{ optimizer = adamw(lr = 3e-4, weight_decay = 0.1); precision = bf16; {train} }}
hardware {{ device = {device} }}
{layout}
"""
SMALL = {
    "shape": "layers = 32; width = 4096; heads = 32",
    "tokens": 8192,
    "batch": 8,
    "device": "a100",
    "train": "remat = block",
    "layout": "mesh { chip = 8 }\nparallelism { zero(stage = 3) over chip }",
}
OFFLOAD = "remat = offload; offload = parameters; accumulate = 8; clip = 1.0"
TWO_SITES = """
mesh { site = 2; host = 4; chip = 8 }
parallelism { zero(stage = 3) over host; tensor over chip }
replicas over site { include diloco }
"""
ONE_SITE = """
mesh { host = 32; chip = 8 }
parallelism { zero(stage = 3) over host; tensor over chip }
"""
PUBLISHED = {"batch": 512, "device": "h100", "layout": ONE_SITE}
LARGE = {"shape": "layers = 80; width = 8192; heads = 64", "layout": TWO_SITES}
CASES = {
    "8B": SMALL,
    "8B-long": SMALL | {"tokens": 16_384},
    "8B-offload": SMALL | {"train": OFFLOAD, "layout": ""},
    "70B": SMALL | LARGE | {"train": "remat = full"},
    "70B-published": SMALL | LARGE | PUBLISHED | {"train": "remat = full"},
}


def main() -> None:
    """Prints `explain`, and the compiler's figures."""
    parser = argparse.ArgumentParser("python -m benchmarks.large_models.memory")
    parser.add_argument("case", choices=CASES)
    scheme, _ = load_text(SCHEME.format_map(CASES[parser.parse_args().case]))
    data = diamond.open_data(scheme)
    task = make_task(scheme, data)
    program = targets.compile_for_target(scheme, task, data.example_shapes())
    print(program.explain(), program.certify(), sep="\n\n", flush=True)
    peaks = targets.count_compiled_peaks(program, HeldOut(program.plan.batch))
    print(describe_peaks(peaks, "compiled, not run"))


if __name__ == "__main__":
    main()
