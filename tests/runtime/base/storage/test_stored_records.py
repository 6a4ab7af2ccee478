"""A damaged key never resets the field that it named."""

import json

import pytest

from diamond.runtime.base.storage.masks import MasksFile, read_masks
from diamond.runtime.extensions.privacy.ledger import read_ledger
from diamond.runtime.failures import SetupError
from diamond.runtime.federation.state.record import (
    Record,
    SiteFile,
    read_record,
    read_site_file,
)


@pytest.mark.parametrize(
    ("stored", "read", "key"),
    [
        (SiteFile(bytes=7), read_site_file, "bytes"),
        (Record(num_restarts=7), read_record, "num_restarts"),
        (MasksFile(roster="abcd"), read_masks, "roster"),
    ],
)
def test_a_file_of_a_served_run(tmp_path, stored, read, key):
    (tmp_path / "sites").mkdir()
    stored.write(tmp_path)
    assert read(tmp_path) == stored
    [path] = tmp_path.rglob("*.json")
    path.write_text(path.read_text().replace(f'"{key}"', f'"{key[:-1]}x"'))
    with pytest.raises(SetupError, match="unknown field"):
        read(tmp_path)


def test_a_privacy_budget(tmp_path):
    booking = {
        "epsilon": 1,
        "delta": 1e-5,
        "steps": 9,
        "sampling": {},
        "drawn": {"0": 7},
    }
    text = json.dumps({"format": 1, "runs": {"a": booking}, "promise": {}})
    path = tmp_path / "ledger.json"
    path.write_text(text)
    assert read_ledger(path).runs["a"].num_drawn == 7
    path.write_text(text.replace("drawn", "drawm"))
    with pytest.raises(SetupError, match="unknown field"):
        read_ledger(path)
