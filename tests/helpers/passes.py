"""Tables at sites, and schemes that learn from them by sums."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from sklearn.linear_model import LogisticRegression

from diamond.dsl.load import load_text
from diamond.runtime.assembly.run import run_session
from diamond.runtime.assembly.session import open_session
from diamond.runtime.base.console.progress import NoProgress
from diamond.runtime.extensions.statistics.build import make_sums
from diamond.runtime.extensions.statistics.columns import read_columns
from diamond.runtime.inference.trained_run import read_run

FILES = 'files = "site{site}.parquet"; partition = files'


def make_rows(count=900):
    """Rows that fp32 would round, sorted so that the sites differ."""
    rng = np.random.default_rng(0)
    age, dose = np.sort(rng.normal(50, 10, count)), rng.normal(size=count)
    ward = rng.choice(["a", "b", "c"], count)
    logits = (age - 50) / 10 + dose + (ward == "b") + rng.logistic(size=count)
    columns = {"age": age, "dose": dose, "ward": ward, "sick": 1 + (logits > 0)}
    return pa.table(columns | {"w": rng.uniform(0.5, 3, count)})


def write_sites(folder, rows, num_sites, **options):
    """Gives each site more rows than the one before."""
    ends = np.cumsum(np.arange(2, num_sites + 2))
    bounds = [0, *(ends * len(rows) // ends[-1])]
    for site in range(num_sites):
        own = rows[bounds[site] : bounds[site + 1]]
        pq.write_table(own, folder / f"site{site}.parquet", **options)


def write_scheme(sites=2, *, data=FILES, train="", more="", held_out=0):
    return f"""
        model logistic {{ l2 = 2.0 }}
        data table {{
          {data}; inputs = [age, dose]; categories = [ward]; target = sick; weight = w
          held_out = {held_out}
        }}
        train {{ {train} }}
        mesh {{ site = {sites} }}
        replicas over site {{ }}
        {more}
    """


def train(folder, text, out="run", progress=None, **options):
    session = open_session(load_text(text)[0], folder)
    return run_session(session, folder / out, progress or NoProgress(), **options)


def read_coefficients(run_dir):
    run = read_run(run_dir)
    sums = make_sums(run.scheme, read_columns(run.read_preprocessing()))
    arrays = sums.export(run.tensors)
    return np.r_[arrays["intercept"], arrays["coefficients"][0]]


def fit_pooled(rows):
    wards = [rows["ward"].to_numpy() == ward for ward in "abc"]
    x = np.column_stack([rows["age"], rows["dose"], *wards])
    model = LogisticRegression(C=0.5, solver="newton-cholesky", tol=1e-14)
    model.fit(x, rows["sick"], sample_weight=rows["w"].to_numpy())
    return np.r_[model.intercept_, model.coef_[0]]
