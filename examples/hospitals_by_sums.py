"""Four hospitals fit one logistic regression, exactly as if they had pooled their rows.

Each hospital has a CSV file of its own patients. They are divided by the texture of the
tumour, so the share of malignant ones differs widely. In each pass over its file, a
hospital sends a few dozen sums, and no row.

Run `python examples/hospitals_by_sums.py` to write the files and the scheme, train, and
compare the coefficients with those of scikit-learn on all patients. The folder then
works with `diamondc run`, and with `serve` and `join`.
"""

import csv
from pathlib import Path

import numpy as np
from sklearn.datasets import load_breast_cancer
from sklearn.linear_model import LogisticRegression

import diamond

HOSPITALS = 4
COLUMNS = ("radius", "texture", "smoothness", "concavity", "symmetry")
SCHEME = """scheme tumours

model logistic { }
data table {
  files = "hospital{site}.csv"; target = diagnosis; partition = files; held_out = 0.0
}
mesh { hospital = 4 }
replicas over hospital { }
policy { examples = 100; bytes = 50 kB }
"""


def write_records(folder: Path) -> tuple[np.ndarray, np.ndarray]:
    """Writes a file for each hospital, and returns the inputs and targets of all."""
    data = load_breast_cancer()
    x = data.data[:, [list(data.feature_names).index(f"mean {x}") for x in COLUMNS]]
    y = data.target_names[data.target]
    by_texture = np.argsort(x[:, 1], kind="stable")
    folder.mkdir(parents=True, exist_ok=True)
    for site, rows in enumerate(np.array_split(by_texture, HOSPITALS)):
        with (folder / f"hospital{site}.csv").open("w", newline="") as file:
            writer = csv.writer(file)
            writer.writerow([*COLUMNS, "diagnosis"])
            writer.writerows([*x[row], y[row]] for row in rows)
    return x, y


def main(out: Path) -> float:
    """Prints the fit, and returns its largest distance from that of the pooled rows."""
    x, y = write_records(out)
    (out / "tumours.diamond").write_text(SCHEME)
    scheme = diamond.load(out / "tumours.diamond")
    result = diamond.run(scheme, out / "run", root=out, progress=False)
    judge = LogisticRegression(C=np.inf, solver="newton-cholesky", tol=1e-14).fit(x, y)
    pooled = np.r_[judge.intercept_, judge.coef_[0]]
    table = diamond.tabulate(out / "run")
    print(f"after {result.steps} passes: coefficient, standard error, scikit-learn's")
    for row, expected in zip(table, pooled, strict=True):
        numbers = (row["coefficient"], row["standard_error"], expected)
        print(f"  {row['column']:12}", *(f"{number:14.9f}" for number in numbers))
    return float(np.abs([row["coefficient"] for row in table] - pooled).max())


if __name__ == "__main__":
    print(f"largest difference: {main(Path('runs/tumours')):.1e}")
