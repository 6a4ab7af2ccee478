"""A cohort with tied times, weights, offsets and gaps, and the study of it."""

import numpy as np
import pyarrow as pa
import pyarrow.csv

STAGES = np.array(["I", "II", "III"])
MODEL = """cox {
  terms = [log(column = crp), interaction(columns = [arm, age])]
  crude = true; proportionality = log
  also  = [describe(by = arm, quartiles = true, unfitted = [bmi, smokes]),
           kaplan_meier(by = arm, every = 1, until = 400)]
}"""


def make_cohort(count=900):
    """Returns the columns. The effect of `stage` fades, and `bmi` has gaps."""
    random = np.random.default_rng(1)
    stage, arm, site = (random.integers(n, size=count) for n in (3, 2, 3))
    age = (random.normal(60, 9, count) + 3 * stage).round()
    crp = random.lognormal(1 + 0.2 * arm, 1).round(2) + 0.01
    risk = np.exp(0.03 * (age - 60) + 0.2 * np.log(crp) - 0.4 * arm + 0.3 * site)
    death = 60 * random.weibull(1.4 - 0.25 * stage) / risk
    end = random.uniform(10, 150, count)
    bmi, smokes = random.normal(26, 4, count).round(1), random.random(count) < 0.4
    return {
        "site": site,
        "days": np.ceil(np.minimum(death, end)),
        "died": 1 * (death <= end),
        "age": age,
        "crp": crp,
        "arm": np.array(["a", "b"])[arm],
        "stage": STAGES[stage],
        "bmi": np.where(random.random(count) < 0.15, np.nan, bmi),
        "smokes": np.where(
            random.random(count) < 0.15, None, np.where(smokes, "y", "n")
        ),
        "share": random.uniform(0.5, 2, count).round(2),
        "known": random.normal(0, 0.3, count).round(2),
    }


def write_cohort(path, cohort, site=None):
    """Writes the rows of one site, or else all rows, as a CSV file."""
    table = pa.table({k: pa.array(x, from_pandas=True) for k, x in cohort.items()})
    own = table if site is None else table.filter(cohort["site"] == site)
    pyarrow.csv.write_csv(own, path)


def write_study(model=MODEL, settings="", sites=1, replicas=""):
    """Returns a scheme of the files `site0.csv` and so on."""
    columns = "inputs = [age, crp]; categories = [arm, stage]"
    if "unfitted" in model:
        columns = "inputs = [age, bmi, crp]; categories = [arm, smokes, stage]"
    target = "" if "target" in settings else "target = days; event = died"
    held_out = "" if "held_out" in settings else "held_out = 0.0"
    files = '"site{site}.csv"; partition = files' if sites > 1 else '"site0.csv"'
    mesh = f"mesh {{ site = {sites} }}\nreplicas over site {{ {replicas} }}"
    table = "\n".join([f"files = {files}", columns, target, held_out, settings])
    return f"model {model}\ndata table {{ {table} }}\n" + mesh * (sites > 1)
