"""Bounds epsilon from below, by how well a trained model gives planted rows away.

Every canary has a parameter of its own, and a gradient far beyond the clip. A coin
decides whether its row is blank. Half of the canaries choose a threshold on the final
parameters, and on the others Clopper and Pearson's intervals give the bound.

In a second audit, a canary is a person with 30 rows of a table. The same table is
trained on with the person as its unit, and with the row.
"""

import tempfile
from pathlib import Path
from unittest import mock

import jax.numpy as jnp
import numpy as np
from flax import nnx
from scipy.stats import beta

import diamond
from diamond.runtime.extensions.privacy.sampling import Sampling

EPSILON, DELTA, NUM_CANARIES, RISK = 3.0, 1e-5, 8000, 0.05
PERSON_ROWS = 30


class Scores(nnx.Module):
    def __init__(self, rngs: nnx.Rngs) -> None:
        self.scores = nnx.Param(jnp.zeros(NUM_CANARIES))


def raise_own_score(model: Scores, batch: dict) -> jnp.ndarray:
    return -jnp.mean(1000 * batch["is_planted"] * model.scores[...][batch["index"]])


def bound_epsilon(guesses: np.ndarray, is_planted: np.ndarray) -> float:
    """Returns a bound that holds with probability 1 - RISK."""
    hits, alarms = guesses[is_planted].sum(), guesses[~is_planted].sum()
    lowest = beta.ppf(RISK / 2, max(hits, 1e-9), is_planted.sum() - hits + 1)
    highest = beta.isf(RISK / 2, alarms + 1, max((~is_planted).sum() - alarms, 1e-9))
    return float(np.log(max((lowest - DELTA) / highest, 1)))


def audit(noise_share: float) -> float:
    """Trains with a share of the calibrated noise, and returns the lower bound."""
    is_planted = np.random.default_rng(0).random(NUM_CANARIES) < 0.5
    rows = {"index": np.arange(NUM_CANARIES), "is_planted": np.float32(is_planted)}
    train = diamond.Train(
        diamond.Call("sgd", (("lr", 1.0),)),
        steps=40,
        privacy=diamond.Private(EPSILON, DELTA),
    )
    find_sigma = Sampling.find_sigma
    scaled = mock.patch.object(
        Sampling, "find_sigma", lambda *args: noise_share * find_sigma(*args)
    )
    with tempfile.TemporaryDirectory() as folder, scaled:
        result = diamond.run(
            diamond.Scheme("audit", train=train),
            f"{folder}/run",
            model=Scores,
            loss=raise_own_score,
            data=diamond.dataset(rows, batch=NUM_CANARIES // 8, held_out=0),
            progress=False,
        )
        return judge_scores(result.load_model(), is_planted)


def audit_persons(unit: str) -> float:
    """Trains on planted persons, and returns the lower bound for a whole person."""
    is_planted = np.random.default_rng(0).random(NUM_CANARIES) < 0.5
    rows = "".join(f"p{i},{i},{int(x)},0\n" for i, x in enumerate(is_planted))
    table = diamond.Table(
        "visits.csv",
        target="outcome",
        inputs=("index", "is_planted"),
        group="patient" if unit == "person" else None,
        batch=NUM_CANARIES // 2,
        held_out=0,
        known=(diamond.Among("outcome", (0, 1)),),
    )
    text = "patient,index,is_planted,outcome\n" + rows * PERSON_ROWS
    train = diamond.Train(
        diamond.Call("sgd", (("lr", 1.0),)),
        steps=40,
        privacy=diamond.Private(EPSILON, DELTA, unit=unit),
    )

    def loss(model: Scores, batch: dict) -> jnp.ndarray:
        index, mark = batch["x"].T
        return raise_own_score(model, {"index": index.astype(int), "is_planted": mark})

    with tempfile.TemporaryDirectory() as folder:
        Path(folder, table.files).write_text(text)
        scheme = diamond.Scheme("audit", data=table, train=train)
        result = diamond.run(
            scheme, f"{folder}/run", folder, model=Scores, loss=loss, progress=False
        )
        return judge_scores(result.load_model(), is_planted)


def judge_scores(model: Scores, is_planted: np.ndarray) -> float:
    """Returns the lower bound on epsilon that a trained model's scores give."""
    scores = np.asarray(model.scores[...])
    threshold = max(
        np.quantile(scores[::2], np.linspace(0.3, 0.995, 140)),
        key=lambda x: bound_epsilon(scores[::2] > x, is_planted[::2]),
    )
    return bound_epsilon(scores[1::2] > threshold, is_planted[1::2])


def main() -> None:
    for share in (1, 0.25, 0):
        print(
            f"{share:.0%} of the noise: epsilon >= {audit(share):.2f}, of {EPSILON:g}"
        )
    for unit in ("person", "row"):
        bound = audit_persons(unit)
        print(f"persons, with `unit = {unit}`: epsilon >= {bound:.2f}, of {EPSILON:g}")
