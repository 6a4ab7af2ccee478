"""The built-in models' steps beside those of another checkout: losses and time.

    python -m benchmarks.step_time.other_checkout ../other/.venv/bin/python [CASE ...]

Two processes take turns, and each measures its own processor time.
"""

import argparse
import hashlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

STEPS, PAIRS = 8, 21
SCHEME = """
model {model}
data {data}
train {{ optimizer = adam(lr = 1e-3); {train} }}
mesh {{ a = 2 }}
{sharing}
"""
TEXT = "transformer { width = 64; heads = 4; context = 32; %s }", "text { batch = 8 }"
CLICKS = (
    "clicks { rows = 100000; %s }",
    'table { files = "t.csv"; target = y; categories = [c]; batch = 1024 }',
)
# The model with its data, then the model's settings, those of `train`, and a strategy.
CASES = {
    "convnet": (("convnet { %s }", "digits { batch = 64 }"), "", "", ""),
    "loop": (TEXT, "layers = 16", "remat = block", "zero"),
    "lora": (TEXT, "layers = 16", "adapt = lora; precision = bf16", ""),
    "tensor": (TEXT, "layers = 2; dropout = 0.1", "remat = block", "tensor"),
    "sequence": (TEXT, "layers = 2", "", "sequence"),
    "pipeline": (TEXT, "layers = 2; dropout = 0.1", "", "pipeline(microbatches = 2)"),
    "expert": (TEXT, "layers = 3", "", "expert(experts = 4)"),
    "offload": (TEXT, "layers = 3", "offload = parameters", "zero"),
    "rows": (CLICKS, "", "", "rows"),
}


def serve_steps(name: str) -> None:
    """Answers each line with the seconds of some steps and a digest of the losses."""
    import jax

    import diamond
    from diamond.dsl.load import load_text

    (model, data), settings, train, strategy = CASES[name]
    sharing = (
        f"parallelism {{ {strategy} over a }}" if strategy else "replicas over a {}"
    )
    text = SCHEME.format(
        model=model % settings, data=data, train=train, sharing=sharing
    )
    scheme, _ = load_text(text)
    program = diamond.compile(scheme)
    batches = list(map(diamond.open_data(scheme, ".").batch_at, range(STEPS)))
    state = program.init(jax.random.key(0))
    for _ in sys.stdin:
        digest, start = hashlib.sha256(), time.process_time()
        for batch in batches:
            state, metrics = program.step(state, batch)
            digest.update(np.asarray(metrics["loss"]).tobytes())
        jax.block_until_ready(state)
        print(time.process_time() - start, digest.hexdigest(), flush=True)


def compare(name: str, other: str, folder: str) -> str:
    """Returns a line with the median of this checkout's time over the other's."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    workers = [
        subprocess.Popen([python, "-P", __file__, "--serve", name], cwd=folder, **pipes)
        for python in (sys.executable, Path(other).absolute())
    ]
    ratios, are_equal = [], True
    for turn in range(PAIRS + 1):
        answers = {}
        for worker in workers[:: 1 if turn % 2 else -1]:
            print(file=worker.stdin, flush=True)
            answers[worker] = worker.stdout.readline().split()
        ours, theirs = map(answers.get, workers)
        ratios.append(float(ours[0]) / float(theirs[0]))
        are_equal &= ours[1] == theirs[1]
    for worker in workers:
        worker.communicate()
    low, median, high = statistics.quantiles(ratios[1:])  # The first pair compiles.
    losses = "equal in every bit" if are_equal else "DIFFER"
    return f"{name:10}{median:.2f} (quartiles {low:.2f}, {high:.2f})  losses {losses}"


def main() -> None:
    """Prints a line for each case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("python", help="the interpreter of the other checkout")
    parser.add_argument("cases", nargs="*", help=", ".join(CASES))
    options = parser.parse_args()
    os.environ["JAX_PLATFORMS"] = "cpu"
    os.environ["XLA_FLAGS"] = "--xla_force_host_platform_device_count=2"
    with tempfile.TemporaryDirectory() as folder:
        rows = (f"{i % 7},k{i % 997},{i % 2}\n" for i in range(9000))
        Path(folder, "t.csv").write_text("x,c,y\n" + "".join(rows))
        for name in options.cases or CASES:
            print(compare(name, options.python, folder), flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        serve_steps(sys.argv[2])
    else:
        main()
