"""Small tables, opened as a scheme would open them."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Policy
from diamond.runtime.assembly.data import open_scheme_data
from diamond.runtime.extensions.statistics.columns import describe_columns

SITES = "mesh { site = 2 }\nreplicas over site { }"


class Tables:
    """The files `t0.*` and `t1.*` of a folder, whose target is `y`."""

    def __init__(self, folder):
        self.folder, self.log = folder, []

    def write(self, name="t0.csv", **columns):
        if name.endswith(".parquet"):
            return pq.write_table(pa.table(columns), self.folder / name, 20)
        rows = [columns, *zip(*columns.values(), strict=True)]
        lines = (",".join("" if x is None else str(x) for x in row) for row in rows)
        return (self.folder / name).write_text("\n".join(lines) + "\n")

    def write_scheme(self, settings, model="linear { }"):
        files = "t{site}.*" if "partition = files" in settings else "t0.*"
        held_out = "" if "held_out" in settings else "held_out = 0"
        table = f'files = "{files}"; target = y\n{held_out}\n{settings}'
        return f"model {model}\ndata table {{ {table} }}\n" + SITES * (
            "partition" in settings
        )

    def open(self, settings="", model="linear { }", rows=None, **options):
        self.scheme, self.warnings = load_text(self.write_scheme(settings, model))
        policies = [Policy(rows=rows)] if rows else []
        return open_scheme_data(
            self.scheme, self.folder, log=self.log.append, policies=policies, **options
        )

    def describe(self, *args, **options):
        data = self.open(*args, **options)
        return describe_columns(self.scheme, data)

    def count(self, *args, **options):
        return [tuple(x.values()) for x in self.open(*args, **options).fingerprint.flow]


def make_factor(values, levels):
    codes = np.array([levels.index(value) for value in values], np.int32)
    return pa.DictionaryArray.from_arrays(codes, list(levels), ordered=True)
