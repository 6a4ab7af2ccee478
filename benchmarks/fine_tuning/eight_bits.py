"""What products in eight bits cost a model in held-out loss.

    python -m benchmarks.fine_tuning.eight_bits pretraining none int8 fp8
    python -m benchmarks.fine_tuning.eight_bits tuning none int8 --chats CHATS

`pretraining` trains a small transformer from scratch, on Python's standard library.
`tuning` downloads SmolLM2-135M-Instruct, and tunes LoRA on its base in NF4. The further
words are values of `train.products`. Every evaluation is without eight bits, and a run
is compared with that of `none` under the same seed.

Each finished run is appended to the results, and is not repeated. Without values, the
command only prints the results.
"""

from benchmarks.thin_links.frontier import footing

if __name__ == "__main__":
    # On one core, no idle thread spins. This must be set before any thread starts.
    footing.take(-1)

import argparse
import itertools
import json
import tempfile
from pathlib import Path
from typing import NamedTuple

import jax

import diamond
from benchmarks.common.paths import RESULTS
from benchmarks.fine_tuning import job
from benchmarks.fine_tuning.few_bits.model import prepare_files
from diamond.runtime.assembly.session import open_session

SCHEMES = {
    "pretraining": """
        model transformer { layers = 4; width = 128; heads = 4; context = 128 }
        data text { batch = 16 }
        train {
          optimizer = adamw(lr = warmup_cosine(peak = 3e-3, warmup = 50))
          steps = 800; precision = bf16; clip = 1.0
        }""",
    "tuning": f"""
        model transformer {{ context = 256 }}
        data chats {{ files = "{job.CHATS}"; batch = 1; held_out = 0.1
          split = position; long = cut }}
        train {{
          pretrained = "{job.BASE}"; adapt = lora(rank = 16, base = nf4)
          optimizer = adamw(lr = warmup_cosine(peak = 3e-4, warmup = 10))
          steps = 200; remat = products
        }}""",
}
SEEDS = {"pretraining": (11, 12, 13), "tuning": (13, 14, 15)}


class Run(NamedTuple):
    """The settings of a run, whose `job` is a key of `SCHEMES`."""

    job: str
    steps: int
    seed: int
    products: str


def measure_loss(run: Run, root: Path) -> float:
    """Trains with the files in `root`, and returns the final held-out loss."""
    overrides = [f"train.{x}={getattr(run, x)}" for x in ("steps", "seed", "products")]
    (root / "run.diamond").write_text(SCHEMES[run.job])
    session = open_session(diamond.load(root / "run.diamond", overrides), root)
    program, data = session.program, session.data
    state = program.init(jax.random.key(run.seed))
    for step in range(run.steps):
        state, _ = jax.block_until_ready(program.step(state, data.batch_at(step)))
        print(f"{run}: step {step + 1}", end="\r", flush=True)
    print()
    return float(program.evaluate(state, data.held_out())["loss"])


def read_losses(path: Path) -> dict[Run, float]:
    """Returns the held-out loss of each finished run."""
    lines = path.read_text().splitlines() if path.exists() else []
    return {Run(**row["run"]): row["loss"] for row in map(json.loads, lines)}


def main() -> None:
    """Makes the runs that the results lack, and prints all of their job."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("job", choices=SCHEMES)
    parser.add_argument("products", nargs="*")
    parser.add_argument("--chats", type=Path, help="a file with a chat on each line")
    parser.add_argument("--steps", type=int, help="by default, those of the scheme")
    parser.add_argument("--seeds", type=int, nargs="+", help="by default, three")
    parser.add_argument("--results", type=Path, default=RESULTS / "eight_bits.jsonl")
    options = parser.parse_args()
    steps = options.steps or diamond.loads(SCHEMES[options.job]).train.steps
    pairs = itertools.product(options.seeds or SEEDS[options.job], options.products)
    runs = [Run(options.job, steps, seed, products) for seed, products in pairs]
    finished = read_losses(options.results)
    missing = [run for run in runs if run not in finished]
    with tempfile.TemporaryDirectory() as directory:
        if missing and options.job == "tuning":
            if options.chats is None:
                parser.error("`tuning` needs --chats")
            prepare_files(Path(directory), job.MODEL, options.chats)
        for run in missing:
            row = {"run": run._asdict(), "loss": measure_loss(run, Path(directory))}
            with options.results.open("a") as file:
                file.write(json.dumps(row) + "\n")

    losses = read_losses(options.results)
    for run in sorted(run for run in losses if run.job == options.job):
        line = f"{run.steps} steps, seed {run.seed}, {run.products}: {losses[run]:.4f}"
        exact = losses.get(run._replace(products="none"))
        if exact and run.products != "none":
            line += f" ({losses[run] - exact:+.4f})"
        print(line)


if __name__ == "__main__":
    main()
