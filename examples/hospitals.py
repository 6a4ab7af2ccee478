"""Federated learning: four hospitals train one model without sharing patient records.

Each hospital reads a separate file, and parameters are averaged after every 20 local
steps. The data is non-IID: the first hospital has the smallest tumours and the last has
the largest. A policy limits what a hospital may send, and a scheme that exceeds it is
rejected before training.

Run `python examples/hospitals.py` to compare the federated model with single-hospital
models and with centralized training. A second study predicts diabetes progression, with
patients assigned to hospitals by body mass index.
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
    """Writes one training file per hospital, and returns test inputs and targets."""
    data, size = load_breast_cancer(), "mean radius"
    if disease == "diabetes":
        data, size = load_diabetes(), "bmi"
        data.target = data.target / 100
    # The range of each feature is assumed to be public.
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
    """Returns each model's accuracy (R2 for diabetes) on the pooled test set."""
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
        batch = 128 if name == "all" else 32  # the study's batch size per hospital
        data = diamond.Arrays(f"{name}.npz", batch, held_out=0.0)
        scores[name] = train(name, replace(one_place, data=data))
    return scores


if __name__ == "__main__":
    for disease, metric in {"cancer": "accuracy", "diabetes": "R2"}.items():
        for name, score in main(Path("runs/hospitals", disease), disease).items():
            print(f"{disease:9} {name:10} {metric} {score:.3f}")
