"""Every file of tests has a case in the gate, and the best slow cases join it."""

import pytest

from tests.helpers.choose_sample import Measurement, choose_sample
from tests.helpers.sample import GAPS, list_gaps


# Only `make test-sample` collects the files that need PyTorch, so it runs this too.
@pytest.mark.sample
def test_each_collected_file_has_a_case_in_the_gate(request):
    assert not request.config.stash[GAPS], "\n".join(request.config.stash[GAPS])


def test_a_file_without_a_case_and_a_case_without_a_file_are_named(tmp_path):
    (tmp_path / "skipped.py").touch()
    slow = {"mixed.py::slow", "sampled.py::a[0]", "sampled.py::a[1]", "lacking.py::a"}
    sample = {"sampled.py::a[1]", "mixed.py::renamed", "gone.py::a", "skipped.py::a"}
    gaps = list_gaps({"mixed.py::fast", *slow}, slow, sample, tmp_path)
    assert [gap.split()[0] for gap in gaps] == [
        "lacking.py",
        "gone.py::a",
        "mixed.py::renamed",
    ]


def test_the_sample_follows_new_lines_per_second():
    def measure(seconds, *bounds, file="/runtime/plots.py"):
        return Measurement(seconds, {(file, line) for line in range(*bounds)})

    measured = {
        "mixed.py::cheap": measure(0.1, 10),
        "mixed.py::efficient": measure(3, 100, 200),
        "mixed.py::adds the same lines later": measure(4, 100, 200),
        "mixed.py::adds too few": measure(50, 200, 210),
        "mixed.py::adds few of the core": measure(2, 5, file="/compiler/step.py"),
        "slow.py::adds few": measure(50, 300, 302),
        "slow.py::adds none": measure(3, 100),
        "known.py::long": measure(9, 100),
        "known.py::short": measure(3, 50),
    }
    assert choose_sample(measured, measure(0, 100).lines, {"mixed.py"}) == {
        "mixed.py::cheap",
        "mixed.py::efficient",
        "mixed.py::adds few of the core",
        "slow.py::adds few",
        "known.py::short",
    }
