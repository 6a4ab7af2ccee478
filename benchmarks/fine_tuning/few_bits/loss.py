"""What the codecs between three stages cost a tuned model in held-out loss.

    python -m benchmarks.fine_tuning.few_bits.loss CHATS [ARM ...]

An arm is a pipeline's `compression`, such as `none` or `rotated(bits = 4)`. The arm
`control` sends no gradient to the first two stages. Each tunes LoRA on a base in NF4,
with one packed row of 256 tokens in a step. A tenth of the chats is held out, and is
judged without a codec. A run is compared with that of `none` under the same seed, row
by row, which also gives the standard error of the difference.

Each finished run is appended to the results, and is not repeated. Without arms, the
command only prints the results for these chats.
"""

from benchmarks.thin_links.frontier import footing

if __name__ == "__main__":
    # On one core, no idle thread spins. This must be set before any thread starts.
    footing.take(-1)

import argparse
import hashlib
import itertools
import json
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np

from benchmarks.common.paths import RESULTS
from benchmarks.fine_tuning import job
from benchmarks.fine_tuning.few_bits.model import Cut, StagedModel, prepare_files
from diamond.compiler.parallelism.stages.messages import (
    StageCodec,
    decode_message,
    encode_message,
)
from diamond.dsl.emit import parse_term
from diamond.dsl.vocabulary.queries.stages import select_cut

EXACT = "none"
CONTROL = "control"


class Run(NamedTuple):
    """The settings of a run. `chats` is the start of that file's SHA-256."""

    chats: str
    model: str
    steps: int
    arm: str
    seed: int


class Result(NamedTuple):
    """Each held-out row's loss and counted tokens, and the run's processor time."""

    losses: list[float]
    tokens: list[int]
    seconds: int


@partial(jax.jit, static_argnums=0)
def round_trip(
    codec: StageCodec, x: jax.Array, activations: jax.Array | None = None
) -> jax.Array:
    """Returns what arrives of `x`, which is a gradient if it has `activations`."""
    is_gradient = activations is not None
    message = encode_message(codec, x, is_gradient=is_gradient, activations=activations)
    return decode_message(codec, message, x, is_gradient=is_gradient)


def make_cuts(arm: str) -> list[Cut]:
    """Returns what an arm does at the first and at the second cut."""
    if arm == EXACT:
        return [Cut(), Cut()]
    if arm == CONTROL:
        return [Cut(), Cut(backward=None)]
    codec = parse_term("pipeline_compression", arm)
    ways = [partial(round_trip, select_cut(codec, cut)) for cut in range(2)]
    return [Cut(forward=way, backward=way) for way in ways]


def read_results(path: Path) -> dict[Run, Result]:
    """Returns the finished runs."""
    lines = path.read_text().splitlines() if path.exists() else []
    return {
        Run(**row["run"]): Result(**row["result"]) for row in map(json.loads, lines)
    }


def measure_run(model: StagedModel, run: Run, path: Path) -> None:
    """Tunes the model, and appends the result to a file."""
    print(f"{run.arm}, seed {run.seed}", flush=True)
    start = time.process_time()
    adapters = model.tune(make_cuts(run.arm), seed=run.seed, num_steps=run.steps)
    losses, tokens = model.evaluate(adapters)
    result = Result(
        losses=[round(loss, 5) for loss in losses],
        tokens=tokens,
        seconds=round(time.process_time() - start),
    )
    with path.open("a") as file:
        file.write(
            json.dumps({"run": run._asdict(), "result": result._asdict()}) + "\n"
        )


def compare_losses(result: Result, exact: Result) -> tuple[float, float]:
    """Returns the excess of the loss for a token, and its standard error over rows."""
    shares = np.divide(result.tokens, sum(result.tokens))
    gaps = np.subtract(result.losses, exact.losses)
    excess = shares @ gaps
    return float(excess), float(np.linalg.norm(shares * (gaps - excess)))


def print_results(results: dict[Run, Result], chats: str) -> None:
    """Prints a line for each run on these chats."""
    for run, result in sorted(results.items()):
        if run.chats != chats:
            continue
        loss = np.average(result.losses, weights=result.tokens)
        line = f"{run.model}, {run.steps} steps, {run.arm}, seed {run.seed}: {loss:.4f}"
        exact = results.get(run._replace(arm=EXACT))
        if exact and run.arm != EXACT:
            excess, error = compare_losses(result, exact)
            line += f" ({excess:+.4f} ± {error:.4f})"
        print(line)


def main() -> None:
    """Makes the runs that the results lack, and prints all."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("chats", type=Path, help="a file with a chat on each line")
    parser.add_argument("arms", nargs="*")
    parser.add_argument("--model", default=job.MODEL, help="a folder, or on the Hub")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--results", type=Path, default=RESULTS / "few_bits.jsonl")
    options = parser.parse_args()
    for arm in options.arms:
        make_cuts(arm)  # A misspelled arm fails now, and not after an hour.

    chats = hashlib.sha256(options.chats.read_bytes()).hexdigest()[:12]
    runs = [
        Run(chats=chats, model=options.model, steps=options.steps, arm=arm, seed=seed)
        for seed, arm in itertools.product(options.seeds, options.arms)
    ]
    finished = read_results(options.results)
    if missing := [run for run in runs if run not in finished]:
        with tempfile.TemporaryDirectory() as directory:
            prepare_files(Path(directory), options.model, options.chats)
            model = StagedModel(Path(directory))
            for run in missing:
                measure_run(model, run, options.results)
    print_results(read_results(options.results), chats)


if __name__ == "__main__":
    main()
