"""Four hospitals train one model, and the records of patients stay where they are.

Each hospital has a file of its own. It takes 20 steps alone, then the hospitals average
their parameters. They see different patients: the first has the smallest tumours, the
last the largest. A policy says what may leave a hospital, and a scheme that sends more
is refused before it trains.

Run it with `python examples/hospitals.py`. It compares the model with those that each
hospital trains alone, and with one trained on all records in one place. A second
study predicts how diabetes progresses, at hospitals that differ in body mass index.
"""

from dataclasses import replace
from pathlib import Path

import numpy as np
from sklearn.datasets import load_breast_cancer, load_diabetes
from sklearn.metrics import r2_score

import diamond

HOSPITALS = 4
STUDY = diamond.Scheme(
    "hospitals",
    diamond.Mlp(width=32, layers=1),
    diamond.Arrays(
        "hospital{site}.npz", batch=128, held_out=0.0, partition=diamond.Files()
    ),
    diamond.Train(optimizer=diamond.Call("sgd", (("lr", 0.5),)), steps=400),
    mesh=(diamond.Axis("hospital", HOSPITALS),),
    replicas=(
        diamond.Replicas(
            "hospital",
            diamond.AllReduce(weights="examples"),
            diamond.Local(every=20, correction=diamond.Scaffold()),
        ),
    ),
    policy=diamond.Policy(every=20, examples=500, bytes=200e3),
)
REGRESSION = replace(
    STUDY.train,
    optimizer=diamond.Call("sgd", (("lr", 0.05),)),
    loss=diamond.MeanSquaredError(),
)


def write_records(folder: Path, disease: str) -> tuple[np.ndarray, np.ndarray]:
    """Writes a file for each hospital, and returns the records to test with."""
    data, size = load_breast_cancer(), "mean radius"
    if disease == "diabetes":
        data, size = load_diabetes(), "bmi"
        data.target = data.target / 100
    # The range of each measurement counts as public.
    low, high = data.data.min(0), data.data.max(0)
    x, y = (data.data - low) / (high - low), data.target
    is_test = np.arange(len(x)) % 4 == 0
    by_size = np.argsort(x[:, list(data.feature_names).index(size)], kind="stable")
    train = by_size[~is_test[by_size]]
    folder.mkdir(parents=True, exist_ok=True)
    np.savez(folder / "all.npz", x=x[train], y=y[train])
    for site, rows in enumerate(np.array_split(train, HOSPITALS)):
        np.savez(folder / f"hospital{site}.npz", x=x[rows], y=y[rows])
    return x[is_test], y[is_test]


def main(out: Path, disease: str = "cancer") -> dict[str, float]:
    """Returns each model's accuracy, or R2 for diabetes, at all hospitals."""
    x, y = write_records(out / "records", disease)
    study = replace(STUDY, train=REGRESSION) if disease == "diabetes" else STUDY

    def train(name: str, scheme: diamond.Scheme) -> float:
        result = diamond.run(scheme, out / name, root=out / "records", progress=False)
        outputs = result.load_model()(x)
        if disease == "diabetes":
            return float(r2_score(y, outputs))
        return float(np.mean(outputs.argmax(-1) == y))

    scores = {"together": train("together", study)}
    one_place = replace(study, mesh=(), replicas=(), policy=None)
    for name in ("all", *(f"hospital{site}" for site in range(HOSPITALS))):
        batch = 128 if name == "all" else 32  # as many of a hospital as in the study
        data = diamond.Arrays(f"{name}.npz", batch, held_out=0.0)
        scores[name] = train(name, replace(one_place, data=data))
    return scores


if __name__ == "__main__":
    for disease, metric in {"cancer": "accuracy", "diabetes": "R2"}.items():
        for name, score in main(Path("runs/hospitals", disease), disease).items():
            print(f"{disease:9} {name:10} {metric} {score:.3f}")
