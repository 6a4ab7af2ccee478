"""The suite's own plugins: unexpected skips, shares, covers and sweeps."""

import re
import shlex

import pytest

from tests.helpers.plugins import run_pytest
from tests.helpers.shares import parse_share

SKIPS = """
import pytest

def test_expected():
    pytest.importorskip("no_such_module", reason="needs torch")

def test_in_the_call():
    pytest.importorskip("no_such_module")

@pytest.mark.skip(reason="some day")
def test_by_a_mark():
    pass
"""
NUMBERED = """
import pytest

@pytest.mark.parametrize("number", range(10))
def test_numbered(number):
    pass
"""
SWEEPS = """
import pytest
from hypothesis import given, strategies

@pytest.mark.sweep(count=4, fixed=(7, 9))
@pytest.mark.parametrize("name", ["a b"])
def test_drawn(name, seed):
    assert seed != 12

@pytest.mark.sweep(count=3)
def test_product(deal):
    print("dealt", *deal("abcdefgh"))

@given(strategies.integers())
def test_by_hypothesis(number):
    print("example", number)
"""
PRODUCTS = """
import pytest

def product(test):
    for name, values in (("first", "abc"), ("second", "xyz"), ("third", "123")):
        test = pytest.mark.parametrize(name, list(values))(test)
    return test

@pytest.mark.pairwise
@product
def test_pairs(first, second, third):
    pass

@pytest.mark.each_value
@product
def test_values(first, second, third):
    pass

@pytest.mark.fast_cases("bx1")
@pytest.mark.parametrize("name", ["ax1", "bx1"])
def test_named(name):
    pass
"""


@pytest.mark.parametrize("workers", ["0", "1"])
def test_only_expected_skips_pass(tmp_path, workers):
    (tmp_path / "test_some.py").write_text(SKIPS)
    (tmp_path / "test_whole_file.py").write_text(
        "import pytest\npytest.importorskip('no_such_library')"
    )
    options = ["-p", "xdist", "-n", workers, "--continue-on-collection-errors", "-rA"]
    status, output = run_pytest(tmp_path, "skips", *options)
    assert status == 1
    assert set(re.findall(r"^(?:FAILED|ERROR) (\S+)", output, re.M)) == {
        "test_some.py::test_in_the_call",
        "test_some.py::test_by_a_mark",
        "test_whole_file.py",
    }
    assert "1 skipped" in output
    assert "unexpected skip: some day" in output


def test_shares_hold_each_selected_test_once(tmp_path):
    (tmp_path / "test_some.py").write_text(NUMBERED)
    shares = []
    for number, workers in ((1, "0"), (2, "2"), (3, "0")):
        options = ["-p", "xdist", "-n", workers, "-k", "not 0", "-rp"]
        status, output = run_pytest(tmp_path, "shares", f"--share={number}/3", *options)
        assert status == 0, output
        assert f"--share {number}/3" in output
        shares.append("".join(sorted(re.findall(r"PASSED .*\[(\d)\]", output))))
    assert sorted(shares) == ["147", "258", "369"]


@pytest.mark.parametrize("text", ["0/4", "5/4", "1/0", "3", "half", "-1/4", "a/b"])
def test_a_share_that_does_not_exist_is_refused(text):
    with pytest.raises(pytest.UsageError, match="K/N"):
        parse_share(text)


def test_covers_keep_every_pair_or_value_and_mark_the_rest_slow(tmp_path):
    (tmp_path / "test_some.py").write_text(PRODUCTS)
    (tmp_path / "test_typo.py").write_text(PRODUCTS.replace('"bx1"', '"bx9"', 1))
    _, output = run_pytest(tmp_path, "covers", "--collect-only", "-q", "-m", "not slow")
    kept = {
        name: re.findall(rf"^test_some.py::test_{name}\[(.)-(.)-(.)\]", output, re.M)
        for name in ("pairs", "values")
    }
    for first, second in ((0, 1), (0, 2), (1, 2)):
        assert len({(case[first], case[second]) for case in kept["pairs"]}) == 9
    assert len(kept["pairs"]) <= 10
    assert sorted(map("".join, kept["values"])) == ["ax1", "by2", "cz3"]
    assert re.findall(r"^test_some.py::test_named\[(.*)\]", output, re.M) == ["bx1"]
    assert "test_named has no case 'bx9'" in output


@pytest.fixture
def sweep(tmp_path):
    (tmp_path / "test_some.py").write_text(SWEEPS)
    return lambda *options: run_pytest(tmp_path, "sweeps", "-sv", *options)


def test_a_sweep_has_fixed_seeds_unless_it_is_given_others(sweep):
    def find(*options):
        status, output = sweep(*options)
        assert status == 0, output
        patterns = (r"test_drawn\[a b-(\d+)", r"dealt (.*)", r"example (.*)")
        return [re.findall(pattern, output) for pattern in patterns]

    fixed, again, many = find(), find(), find("--seed=20")
    assert fixed == again
    assert fixed[0] == ["7", "9"]
    assert many[0] == ["20", "21", "22", "23"]
    assert len(many[1]) == 3
    assert sorted(" ".join(many[1]).split()) == list("abcdefgh")
    assert many[2] != fixed[2]


def test_a_failing_draw_prints_the_command_that_repeats_it(sweep):
    _, output = sweep("--seed=10", "--count=5", "-k", "drawn")
    assert "1 failed, 4 passed" in output
    [command] = re.findall(r"to repeat this draw -+\n(.*)", output)
    _, output = sweep(*shlex.split(command)[3:])
    assert re.search(r"= 1 failed in", output)
    assert "assert 12 != 12" in output
