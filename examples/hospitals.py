"""Federated learning: four hospitals train one model without sharing patient records.

Each hospital reads a separate file, and parameters are averaged after every 20 local
steps. The data is non-IID: the first hospital has the smallest tumours and the last has
the largest. A policy limits what a hospital may send, and a scheme that exceeds it is
rejected before training.

Run `python examples/hospitals.py` to compare the federated model with single-hospital
models and with centralized training. A second study predicts diabetes progression, with
patients assigned to hospitals by body mass index.

`python examples/hospitals.py --sites DIR` instead writes a folder for each hospital and
one for a coordinator, which can be moved to separate machines, and prints the commands
that train the first study between them.
"""

import argparse
import shlex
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
# The study as files. The scheme is the coordinator's, and each hospital has a policy.
SCHEME_TEXT = """scheme hospitals

model mlp { width = 32; layers = 1 }
data arrays {
  file = "hospital{site}.npz"; batch = 128; held_out = 0.0; partition = files
}
train { optimizer = sgd(lr = 0.5); steps = 400 }
mesh { hospital = 4 }
replicas over hospital {
  centralization = allreduce(weights = examples)
  consistency    = local(every = 20, correction = scaffold)
}
"""
POLICY_TEXT = "policy { every = 20; examples = 500; bytes = 200 kB }\n"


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


def write_sites(out: Path, address: str) -> list[str]:
    """Writes what each party starts with, and returns the commands of the study."""
    x, _ = write_records(out, "cancer")
    (out / "all.npz").unlink()
    coordinator = out / "coordinator"
    coordinator.mkdir(exist_ok=True)
    (coordinator / "hospitals.diamond").write_text(SCHEME_TEXT)
    serve = f"diamondc serve hospitals.diamond --listen {shlex.quote(address)}"
    invitations, joins = [], []
    for site in range(HOSPITALS):
        home = out / f"hospital{site}"
        home.mkdir(exist_ok=True)
        (out / f"hospital{site}.npz").replace(home / f"hospital{site}.npz")
        (home / "policy.diamond").write_text(POLICY_TEXT)
        np.save(home / "new_patients.npy", x[site::HOSPITALS])
        invite = f"diamondc invite runs/hospitals --site {site}"
        invitations.append((coordinator, invite))
        joins.append((home, f"diamondc join INVITATION_{site} --policy policy.diamond"))
    predict = "diamondc predict runs/hospitals new_patients.npy --to predicted.csv"
    commands = [
        (coordinator, f"{serve} --out runs/hospitals"),
        *invitations,
        *joins,
        (out / "hospital0", predict),
    ]
    return [f"(cd {shlex.quote(str(home))} && {words})" for home, words in commands]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sites", type=Path, metavar="DIR")
    parser.add_argument("--listen", default="127.0.0.1:8443", metavar="HOST:PORT")
    options = parser.parse_args()
    if options.sites:
        print("# `serve` and each `join` need a terminal of their own.")
        print("# INVITATION_N is what `invite --site N` prints.")
        print(*write_sites(options.sites, options.listen), sep="\n")
    else:
        for disease, metric in {"cancer": "accuracy", "diabetes": "R2"}.items():
            for name, score in main(Path("runs/hospitals", disease), disease).items():
                print(f"{disease:9} {name:10} {metric} {score:.3f}")
