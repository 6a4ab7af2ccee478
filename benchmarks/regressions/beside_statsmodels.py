"""Cox and Poisson regression beside statsmodels, in processor time.

    python -m benchmarks.regressions.beside_statsmodels

Each fit goes from a Parquet file with 10 inputs to standard errors, with one thread for
BLAS. Imports are left out: a small fit comes first. Diamond's time includes compiling
its all-reduce and writing the run.
"""

import argparse
import tempfile
import time
from pathlib import Path

import numpy as np
import pandas as pd
import statsmodels.api as sm
from threadpoolctl import threadpool_limits

import diamond
from diamond.dsl.load import load_text

INPUTS = [f"x{index}" for index in range(10)]
TARGETS = {"poisson": "visits; exposure = days", "cox": "days; event = died"}


def write_rows(path: Path, count: int) -> None:
    """Writes a year's follow-up in whole days, so that most times are tied."""
    rng = np.random.default_rng(0)
    rows = pd.DataFrame(rng.normal(size=(count, len(INPUTS))), columns=INPUTS)
    risk = np.exp(rows @ np.linspace(-0.3, 0.3, len(INPUTS)))
    death, end = rng.exponential(700 / risk), rng.uniform(0, 365, count)
    days = np.ceil(np.minimum(death, end))
    visits = rng.poisson(risk * days / 100)
    rows.assign(days=days, died=1 * (death < end), visits=visits).to_parquet(path)


def fit_ours(model: str, path: Path) -> np.ndarray:
    """Returns the coefficients and their errors."""
    data = f'files = "{path.name}"; inputs = ["x*"]; target = {TARGETS[model]}'
    scheme, _ = load_text(f"model {model} {{ }}; data table {{ {data}; held_out = 0 }}")
    path.touch()  # No scan is taken from the cache.
    with tempfile.TemporaryDirectory() as out:
        diamond.run(scheme, out, root=path.parent, progress=False)
        table = diamond.tabulate(out)
    return np.array([[row["coefficient"], row["standard_error"]] for row in table])


def fit_theirs(model: str, path: Path) -> np.ndarray:
    """Returns the same, by Newton's method, which is faster than `GLM`'s default."""
    rows = pd.read_parquet(path)
    x, days = rows[INPUTS].to_numpy(), rows.days.to_numpy()
    if model == "cox":
        fit = sm.PHReg(days, x, rows.died.to_numpy(), ties="efron").fit()
    else:
        visits = rows.visits.to_numpy()
        fit = sm.Poisson(visits, sm.add_constant(x), exposure=days).fit(disp=False)
    return np.c_[fit.params, fit.bse]


def main() -> None:
    """Prints the medians of interleaved fits, and their ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--models", nargs="+", choices=TARGETS, default=[*TARGETS])
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, threadpool_limits(1):
        counts = (1000, options.rows, 10 * options.rows)
        small, usual, large = paths = [Path(folder, f"{n}.parquet") for n in counts]
        for path, count in zip(paths, counts, strict=True):
            write_rows(path, count)
        turns = [(fit_ours, usual), (fit_theirs, usual), (fit_ours, large)]
        for model in options.models:
            fit_ours(model, small), fit_theirs(model, small)
            seconds, fits = [], []
            for fit, path in turns * options.repeats:
                start = time.process_time()
                fits.append(fit(model, path))
                seconds.append(time.process_time() - start)
            np.testing.assert_allclose(fits[0], fits[1], rtol=1e-6)
            ours, theirs, tenfold = np.median(np.reshape(seconds, (-1, 3)), axis=0)
            print(
                f"{model}: {ours:.2f} / {theirs:.2f} s = {ours / theirs:.2f}; ten "
                f"times the rows take {tenfold / ours:.1f} times as long",
                flush=True,
            )


if __name__ == "__main__":
    main()
