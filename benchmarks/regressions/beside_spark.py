"""Learning by sums beside Spark MLlib in local mode, on tables that Spark wrote.

It is no part of `make bench`: it needs Java, writes 2.3 GB and takes half an hour of
processor time. Install `pyspark` and `numpy` into an environment of their own, and run
`python -m benchmarks.regressions.beside_spark --spark THAT/bin/python`.

Every figure is that of a whole process tree, from its start to its exit.
"""

import argparse
import json
import os
import platform
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

ROWS, COLUMNS = 20_000_000, 13
USERS, ITEMS, RATINGS, RANK, FACTORS_L2, ALTERNATIONS = 2000, 500, 100_000, 6, 0.02, 10

# With 6 GB, MLlib keeps all rows in memory between its iterations.
SPARK_START = """
import json, sys
from pyspark.sql import SparkSession, functions as F
spark = (
    SparkSession.builder.master("local[*]").config("spark.driver.memory", "6g")
    .config("spark.ui.enabled", "false").config("spark.ui.showConsoleProgress", "false")
    .config("spark.driver.bindAddress", "127.0.0.1")
    .config("spark.driver.host", "127.0.0.1").getOrCreate()
)
"""
# A child's processor time counts only if its parent waits for it.
SPARK_END = """
java = spark.sparkContext._gateway.proc
spark.stop()
java.stdin.close()
java.wait()
print(json.dumps(result))
"""
# Columns of different means and scales, which correlate by 0.2.
SPARK_WRITE = f"""
noise = [F.randn(1000 * j).alias(f"z{{j}}") for j in range({COLUMNS + 1})]
rows = spark.range(0, int(sys.argv[2]), 1, 8).select(*noise, F.rand(77).alias("u"))
z = [F.col(f"z{{j}}") + 0.5 * F.col("z{COLUMNS}") for j in range({COLUMNS})]
logit = sum(each * (-1) ** j * (j + 1) / 16 for j, each in enumerate(z)) - 1
label = (F.col("u") < 1 / (1 + F.exp(-logit))).cast("int").alias("label")
columns = [((each + j) * 2.0 ** (j - 4)).alias(f"x{{j}}") for j, each in enumerate(z)]
rows.select(*columns, label).write.parquet(sys.argv[1])
result = None
"""
SPARK_LOGISTIC = """
from pyspark.ml.classification import LogisticRegression
from pyspark.ml.feature import VectorAssembler
rows = spark.read.parquet(sys.argv[1])
assembler = VectorAssembler(inputCols=rows.columns[:-1], outputCol="features")
model = LogisticRegression().fit(assembler.transform(rows).select("features", "label"))
result = {
    "version": spark.version,
    "iterations": model.summary.totalIterations,
    "coefficients": [model.intercept, *model.coefficients],
}
"""
SPARK_FACTORS = f"""
from pyspark.ml.recommendation import ALS
train, test = (spark.read.parquet(path) for path in sys.argv[1:])
als = ALS(rank={RANK}, regParam={FACTORS_L2}, maxIter={ALTERNATIONS}, seed=0)
als.setNumBlocks(1)
errors = als.fit(train).transform(test).select(F.col("prediction") - F.col("rating"))
result = errors.toDF("e").select(F.sqrt(F.mean(F.col("e") ** 2))).first()[0]
"""
LOGISTIC = """scheme clicks
model logistic { }
data table { files = "%s"; target = label; held_out = 0.0 }
"""
FACTORS = f"""scheme ratings
model factors {{ rank = {RANK}; l2 = {FACTORS_L2} }}
data table {{
  files = "train.parquet"; held_out = "test.parquet"
  categories = [user, item]; target = rating
}}
train {{ steps = {2 * ALTERNATIONS} }}
"""


class Usage(NamedTuple):
    """What a process tree used, and the JSON that it printed."""

    processor: float  # seconds
    wall: float  # seconds
    memory: float  # peak resident bytes of its largest process
    result: Any


def measure(command: list[str], folder: Path) -> Usage:
    """Runs a command in `folder` to its end."""
    env = os.environ | {"SPARK_LOCAL_IP": "127.0.0.1", "JAX_PLATFORMS": "cpu"}
    env["JAX_ENABLE_COMPILATION_CACHE"] = "0"  # Compilation is part of the start.
    start = time.perf_counter()
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as log:
        child = subprocess.Popen(command, cwd=folder, env=env, stdout=out, stderr=log)
        _, child.returncode, usage = os.wait4(child.pid, 0)
        wall = time.perf_counter() - start
        out.seek(0)
        log.seek(0)
        if child.returncode:
            raise RuntimeError(log.read())
        processor = usage.ru_utime + usage.ru_stime
        return Usage(processor, wall, usage.ru_maxrss * 1024, json.load(out))


def run_spark(python: str, script: str, folder: Path, *arguments: str) -> Usage:
    """Runs a script in a Spark session of its own."""
    return measure([python, "-c", SPARK_START + script + SPARK_END, *arguments], folder)


def run_diamond(scheme: str, folder: Path) -> Usage:
    """Trains a scheme from scratch, without what an earlier run has cached."""
    with tempfile.TemporaryDirectory(dir=folder) as name:
        home = Path(name)
        for path in folder.rglob("*.parquet"):
            if not path.is_relative_to(home):
                link = home / path.relative_to(folder)
                link.parent.mkdir(exist_ok=True)
                link.hardlink_to(path)
        (home / "scheme.diamond").write_text(scheme)
        command = ["run", "scheme.diamond", "--format", "json"]
        return measure([sys.executable, "-m", "diamond.runtime.cli", *command], home)


def compare_logistic(python: str, folder: Path, pairs: int) -> None:
    """Prints time and memory of both, and Diamond's on a tenth of the rows."""
    for name, rows in {"large": ROWS, "small": ROWS // 10}.items():
        if not (folder / name / "_SUCCESS").exists():
            run_spark(python, SPARK_WRITE, folder, name, str(rows))
    contenders = {
        "MLlib": lambda: run_spark(python, SPARK_LOGISTIC, folder, "large"),
        "Diamond": lambda: run_diamond(LOGISTIC % "large", folder),
        "Diamond, a tenth": lambda: run_diamond(LOGISTIC % "small", folder),
    }
    runs: dict[str, list[Usage]] = {name: [] for name in contenders}
    for pair in range(pairs):
        for name in reversed(contenders) if pair % 2 else contenders:
            runs[name].append(usage := contenders[name]())
            print(
                f"  {name:17} {usage.processor:6.1f} processor s, {usage.wall:6.1f} s, "
                f"{usage.memory / 1e9:.2f} GB",
                flush=True,
            )
    for other in ("MLlib", "Diamond, a tenth"):
        both = zip(runs["Diamond"], runs[other], strict=True)
        ratios = [a.processor / b.processor for a, b in both]
        print(
            f"processor time of Diamond over {other}: {statistics.median(ratios):.3f} "
            f"({min(ratios):.3f} to {max(ratios):.3f})"
        )
    ours, theirs = runs["Diamond"][0].result, runs["MLlib"][0].result
    coefficients = [row["coefficient"] for row in ours["table"]]
    distance = np.abs(np.divide(theirs["coefficients"], coefficients) - 1).max()
    print(
        f"{ours['steps']} passes against {theirs['iterations']} iterations of MLlib "
        f"{theirs['version']}; coefficients differ by {distance:.1e} of their size"
    )


def compare_factors(python: str, folder: Path) -> None:
    """Prints the held-out errors of both on ratings of low rank with noise of 0.5."""
    random = np.random.default_rng(0)
    users, items = np.divmod(random.choice(USERS * ITEMS, RATINGS, False), ITEMS)
    left, right = random.normal(size=(USERS, RANK)), random.normal(size=(ITEMS, RANK))
    ratings = (left[users] * right[items]).sum(1) + random.normal(0, 0.5, RATINGS)
    table = pa.table({"user": users, "item": items, "rating": ratings})
    pq.write_table(table[RATINGS // 10 :], folder / "train.parquet")
    pq.write_table(table[: RATINGS // 10], folder / "test.parquet")
    ours = run_diamond(FACTORS, folder).result["metrics"]["rmse"]
    files = ("train.parquet", "test.parquet")
    theirs = run_spark(python, SPARK_FACTORS, folder, *files).result
    print(
        f"held-out error of `factors`: {ours:.5f} against MLlib's {theirs:.5f}, "
        f"{ours / theirs - 1:+.2%}"
    )


def main() -> None:
    """Prints hardware and a line a measurement."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--spark", required=True, help="a Python that has pyspark")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--keep", type=Path, help="a folder that keeps the tables")
    options = parser.parse_args()
    print(f"{platform.machine()}, {os.cpu_count()} cores")
    with tempfile.TemporaryDirectory() as name:
        folder = (options.keep or Path(name)).resolve()
        folder.mkdir(exist_ok=True)
        compare_factors(options.spark, folder)
        compare_logistic(options.spark, folder, options.pairs)


if __name__ == "__main__":
    main()
