"""A site names its device, shares a GPU in a trial, and explains a lack of memory."""

import os
from types import SimpleNamespace

import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime import devices
from diamond.runtime.cli.commands import join
from diamond.runtime.failures import RunError
from diamond.runtime.federation.network.addresses import parse_address
from diamond.runtime.federation.site.state import SiteState
from tests.helpers.studies import Watcher

pytestmark = pytest.mark.filterwarnings("ignore:D153")
ADVICE = "`remat = block`", "`lora(base = nf4)`", "`blocks`"


@pytest.mark.parametrize(
    ("train", "is_stage", "expected"),
    [
        ("adapt = lora(rank = 1)", True, ADVICE),
        ("adapt = lora(rank = 1, base = nf4); remat = block", True, ADVICE[2:]),
        ("", False, ADVICE[:1]),
    ],
    ids=["lora", "nf4", "replica"],
)
def test_a_start_without_memory_gets_the_advice_that_is_left(train, is_stage, expected):
    def burst(*_):
        raise MemoryError

    text = "model transformer { width = 64; layers = 1 }; data text { batch = 2 }"
    program = diamond.compile(load_text(f"{text}; train {{ {train} }}")[0])
    site = SimpleNamespace(progress=Watcher())
    for load, warm_up in ((burst, print), (dict, burst)):
        with pytest.raises(RunError, match="planned memory") as caught:
            SiteState.start_up(site, program, load, warm_up, is_stage=is_stage)
        assert tuple(x for x in ADVICE if x in str(caught.value)) == expected
    assert site.progress.notes[0] == "this site computes on 1 x cpu"


@pytest.mark.parametrize(
    ("host", "given", "expected"),
    [
        ("127.0.0.1", {}, "false"),
        ("example.org", {}, None),
        ("localhost", {"XLA_PYTHON_CLIENT_PREALLOCATE": "true"}, "true"),
    ],
)
def test_sites_on_one_machine_reserve_no_memory(monkeypatch, host, given, expected):
    monkeypatch.setattr(os, "environ", dict(given))
    join._claim_memory(parse_address(f"{host}:7000").is_loopback)
    assert os.environ.get("XLA_PYTHON_CLIENT_PREALLOCATE") == expected
    assert os.environ["XLA_CLIENT_MEM_FRACTION"] == "0.9"


@pytest.mark.parametrize("has_accelerator", [False, True])
def test_a_site_chooses_its_heap_before_it_connects(monkeypatch, has_accelerator):
    settings = {}
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(devices, "expects_accelerator", lambda: has_accelerator)
    monkeypatch.setattr(devices, "_set_malloc", settings.update)
    join._claim_memory(is_local=False)
    assert settings.get(devices._ARENA_MAX) == (None if has_accelerator else 1)
