"""Sites with unequal devices and links, a link's `down`, and the coordinator's link."""

from pathlib import Path

import pytest

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Link, Scheme
from diamond.dsl.vocabulary.hardware import ACCELERATORS
from diamond.dsl.vocabulary.queries import site_hardware
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline

SITES = "mesh { site = 3 }\nreplicas over site { }\nhardware { %s }"
GPU = "gpu(memory = 16 GiB, tflops = 97, bandwidth = 717 GB/s)"
RATES = "[110 Mbit/s, 40 Mbit/s, 1 Gbit/s]"


def test_a_group_is_read_and_written_back():
    links = f"link site = {RATES}, down = 500 Mbit/s; link coordinator = 1 Gbit/s, 5 ms"
    text = f"let own = {GPU}\n" + SITES % f"{links}; device = [rtx4090, own, l4]"
    scheme, warnings = load_text(text)
    assert not warnings
    assert scheme.hardware[0] == Link("site", [110e6, 40e6, 1e9], down=500e6)
    assert scheme.accelerator.memory == 2**34
    assert load_text(emit_scheme(scheme))[0] == scheme
    full, _ = load_text(emit_scheme(scheme, with_defaults=True))
    assert full.hardware == scheme.hardware


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("site.down=9 bit/s", Link("site", 1, 0, 9)),
        ("site.latency=[1 s, 2 s, 3 s]", Link("site", 1, (1, 2, 3), 2)),
        ("site.bandwidth=9 bit/s", Link("site", 9, 0, 2)),
        ("site=3 bit/s, 1 s, down = 4 bit/s", Link("site", 3, 1, 4)),
        ("site.shared=true", Link("site", 1, 0, 2, shared=True)),
        ("coordinator=3 bit/s", Link("coordinator", 3)),
    ],
)
def test_each_part_of_a_link_can_be_set(override, expected):
    text = SITES % "link site = 1 bit/s, down = 2 bit/s"
    scheme, _ = load_text(text, overrides=[f"hardware.{override}"])
    assert scheme.hardware[-1] == expected


@pytest.mark.parametrize(
    ("setting", "code", "place"),
    [
        ("device = [l4, l4]", "D028", "[l4, l4]"),
        ("device = []", "D028", "[]"),
        ("device = [l4, measured, l4]", "D029", "measured"),
        ("device = [l4, rtx409, l4]", "D029", "rtx409"),
        ("device = [l4, [l4], l4]", "D024", "[l4]"),
        (f"device = {GPU.replace('16 GiB', '16')}", "D027", "16"),
        (f"device = {GPU.replace('GB/s', 'GB')}", "D027", "717 GB"),
        (f"device = {GPU.replace('97', '97T')}", "D028", "97T"),
        ("link site = [1 Gbit/s, 2 Gbit/s]", "D028", "[1 Gbit/s, 2 Gbit/s]"),
        ("link site = 1 Gbit/s, down = []", "D028", "[]"),
        ("link site = 1 Gbit/s, [1 ms, 2 MB, 3 ms]", "D027", "2 MB"),
        ("link site = 1 Gbit/s, down = 30 ms", "D027", "30 ms"),
        ("link site = 5 ms; link coordinator = 1 Gbit/s", "D027", "5 ms"),
        ("link site = 1 Gbit/s, shared = 8", "D024", "8"),
        ("link site = 1 Gbit/s, dwn = 2 Gbit/s", "D021", "dwn"),
        ("link site = 1 Gbit/s, 1 ms, 2 Gbit/s", "D039", "2 Gbit/s"),
        (f"link site = 1 Gbit/s; link coordinator = {RATES}", "D028", RATES),
    ],
)
def test_a_mistake_is_shown_at_its_place(setting, code, place):
    text = SITES % setting
    with pytest.raises(SchemeError) as caught:
        load_text(text)
    [error] = caught.value.diagnostics
    assert (error.code, text[error.span.start : error.span.stop]) == (code, place)


def test_the_coordinator_s_link_needs_that_of_the_sites():
    [warning] = load_text(SITES % "link coordinator = 1 Gbit/s")[1]
    assert "the sites' `link`" in warning.help


def test_the_devices_of_a_site_divide_a_shared_link():
    scheme, _ = load_text(
        "mesh { site = 3; chip = 5 }\n"
        "parallelism { pipeline over site; zero over chip }\n"
        f"hardware {{ link site = {RATES}, 1 s, down = 500 Mbit/s, shared = true\n"
        "link chip = 7 Gbit/s, shared = true }"
    )
    site, chip = (site_hardware.find_link(scheme, x) for x in ("site", "chip"))
    assert site_hardware.find_slowest_rates(site) == (8e6, 100e6, 1)
    assert site_hardware.find_slowest_rates(chip) == (7e9, 7e9, 0)
    hosted = find_hosted_pipeline(scheme)
    assert site_hardware.find_host_rates(hosted, hosted.axis, 2) == (1e9, 500e6, 1)
    assert load_text(emit_scheme(scheme))[0] == scheme


def test_python_checks_the_names_in_a_list():
    assert Scheme("a", device=["h100", "l4"]).accelerator == "l4"
    with pytest.raises(ValueError, match="not `a10`"):
        Scheme("a", device=["l4", "a10"])


@pytest.mark.parametrize(
    ("name", "published"),
    [
        ("rtx3060", 12.74),
        ("rtx3080", 29.77),
        ("rtx4060", 15.11),
        ("rtx4080", 48.74),
        ("rtx5070ti", 43.94),
    ],
)
def test_a_chip_implies_the_published_peak_in_fp32(name, published):
    assert ACCELERATORS[name].tflops[2] == pytest.approx(published, abs=0.01)


def test_the_manual_has_the_table_of_devices():
    page = Path("docs/reference/hardware.md").read_text()
    for name, row in ACCELERATORS.items():
        cells = f"{row.gib:g} | {row.tflops[0]} | {row.bandwidth / 1e9:.0f}"
        assert f"| `{name}` | {cells} |" in page
