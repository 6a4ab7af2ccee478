"""The schemes of the page about sites train, and keep to the policy that it shows."""

import dataclasses
import re
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

import diamond
from diamond.dsl.legality.policy import check_policy
from diamond.dsl.load import load_text

PAGE = Path("docs/guides/sites.md").read_text(encoding="utf-8")
*SCHEMES, POLICY = re.findall(
    r"^```diamond\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL
)


@pytest.mark.fast_cases("text0")
@pytest.mark.parametrize("text", SCHEMES)
def test_schemes_train(text: str, tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    for site in range(4):
        (tmp_path / f"site{site}").mkdir()
        x, y = random.normal(size=(60, 4)), np.arange(60) % 3
        np.savez(tmp_path / f"site{site}/records.npz", x=x, y=y)
        if "data table" in text:
            columns = {"age": x[:, 0], "dose": x[:, 1], "recovered": y}
            table = pa.table({**columns, "ward": [f"{site}"] * 60})
            parquet.write_table(table, tmp_path / f"site{site}/a.parquet")
    scheme, warnings = load_text(f"scheme page\n{text}")
    assert not warnings
    train = dataclasses.replace(scheme.train, steps=50)
    short = dataclasses.replace(scheme, train=train)
    result = diamond.run(short, tmp_path / "run", tmp_path)
    assert len(result.sites) == scheme.mesh[0].size


def test_the_policy_refuses_one_of_the_schemes() -> None:
    policy = load_text(POLICY)[0].policy
    found = [
        list(check_policy(dataclasses.replace(load_text(text)[0], policy=policy)))
        for text in SCHEMES
    ]
    assert found == [[]] * len(SCHEMES)
    often = ["replicas.site.consistency.every=10"]
    scheme, _ = load_text(SCHEMES[0], overrides=often)
    assert len(list(check_policy(dataclasses.replace(scheme, policy=policy)))) == 2
