"""Fits R's bundled data at one site, at four, and through `serve` and `join`.

Prints the largest relative differences from R's fit of the pooled rows. It needs
`Rscript` with the packages survival and MASS:

    python -m benchmarks.regressions.beside_r
"""

import argparse
import contextlib
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import numpy as np

import diamond

DIAMONDC = [sys.executable, "-m", "diamond.runtime.cli"]


class Case(NamedTuple):
    """One model in both languages."""

    rows: str
    fit: str
    model: str
    data: str


CASES = {
    "linear": Case(
        "airquality",
        "lm(Ozone ~ log(Solar.R) + Wind + Temp + I(Temp^2) + factor(Month), d)",
        'linear { terms = [log(column = "Solar.R"), powers(column = Temp)] }',
        'target = Ozone; inputs = ["Solar.R", Wind, Temp]; categories = [Month]',
    ),
    "logistic": Case(
        "MASS::birthwt",
        "glm(low ~ age + lwt + smoke * relevel(factor(race), '3'), binomial, d, "
        "subset = age >= 16, control = tight)",
        "logistic { terms = [interaction(columns = [smoke, race])] }",
        "target = low; inputs = [age, lwt, smoke]; categories = [race]\n"
        "levels = [order(column = race, values = [3])]\n"
        "where = [within(column = age, minimum = 16)]",
    ),
    "poisson": Case(
        "MASS::ships",
        "glm(incidents ~ type + factor(year) + offset(log(service)), poisson, d, "
        "subset = service > 0, control = tight)",
        "poisson { }",
        "target = incidents; exposure = service; inputs = []\n"
        "categories = [type, year]; where = [within(column = service, minimum = 1)]",
    ),
    "cox": Case(
        "lung",
        "coxph(Surv(time, status) ~ cut(age, c(0, 60, 70, Inf), right = FALSE) + sex + "
        "wt.loss + strata(site), d, eps = 1e-14, toler.chol = 1e-15)",
        "cox { terms = [bands(column = age, edges = [60, 70])] }",
        "target = time; event = status; event_class = 2\n"
        'inputs = [age, sex, "wt.loss"]',
    ),
}
PROGRAM = """
library(survival); tight <- list(epsilon = 1e-14)
d <- {case.rows}; d$site <- seq_len(nrow(d)) %% {sites}
for (s in unique(d$site)) write.csv(d[d$site == s, ], paste0("site", s, ".csv"))
fit <- {case.fit}
cat(sprintf("%.17g %.17g\\n", coef(fit), sqrt(diag(vcov(fit)))))
"""
SCHEME = """scheme study
model {case.model}
data table {{
  files = "site{{site}}.csv"; partition = files; held_out = 0.0; missing = drop
  {case.data}
}}
mesh {{ site = {sites} }}
replicas over site {{ }}
"""


def serve(folder: Path, sites: int) -> None:
    """Runs a coordinator and the sites on loopback, each as a process."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    # These tables are so short that a quarter has cells of a single row.
    (folder / "open.diamond").write_text("policy { rows = 1 }")
    with contextlib.ExitStack() as stack:
        log = stack.enter_context((folder / "log").open("w"))

        def start(command: str) -> subprocess.Popen[bytes]:
            words = [*DIAMONDC, *command.split()]
            process = subprocess.Popen(words, cwd=folder, stdout=log, stderr=log)
            stack.callback(process.kill)
            return process

        started = [start(f"serve study.diamond --out run --listen {address}")]
        while "listening" not in Path(log.name).read_text() and not started[0].poll():
            time.sleep(0.2)
        for site in range(sites):
            invite = [*DIAMONDC, "invite", "run", f"--site={site}"]
            word = subprocess.check_output(invite, cwd=folder, stderr=log, text=True)
            started.append(
                start(f"join {word} --yes --out at{site} --policy open.diamond")
            )
        while set(codes := [process.poll() for process in started]) != {0}:
            if any(codes):
                sys.exit(Path(log.name).read_text())
            time.sleep(0.2)


def compare(case: Case, sites: int, command: str, folder: Path) -> np.ndarray:
    """Returns the largest relative difference of coefficients, and that of errors."""
    (folder / "fit.R").write_text(PROGRAM.format(case=case, sites=sites))
    (folder / "study.diamond").write_text(SCHEME.format(case=case, sites=sites))
    printed = subprocess.check_output(["Rscript", "fit.R"], cwd=folder, text=True)
    if command == "serve":
        serve(folder, sites)
    else:
        scheme = diamond.load(folder / "study.diamond")
        diamond.run(scheme, folder / "run", root=folder, progress=False)
    table = diamond.tabulate(folder / "run")
    pairs = ((row["coefficient"], row["standard_error"]) for row in table)
    # The two name and order their terms differently, and R omits the references.
    ours = sorted(pair for pair in pairs if pair[1] is not None)
    theirs = sorted(np.loadtxt(printed.splitlines()).tolist())
    return np.abs(np.divide(ours, theirs) - 1).max(axis=0)


def main() -> None:
    """Prints a line for each model and way to run it."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    for sites, command in ((4, "run"), (1, "run"), (4, "serve")):
        for name, case in CASES.items():
            with tempfile.TemporaryDirectory() as folder:
                differences = compare(case, sites, command, Path(folder))
            figures = "coefficients {:.0e}, errors {:.0e}".format(*differences)
            print(f"{name:9}{command:6}at {sites}: {figures}", flush=True)


if __name__ == "__main__":
    main()
