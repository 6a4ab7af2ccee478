"""A pytest plugin: how far a device's results may be from their definitions.

`tests/gpu` holds each result against a row of `TOLERANCES`, and ends with the largest
error that it has seen for each row. A test with the mark `gpu` skips on other devices.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import pytest


class Tolerance(NamedTuple):
    """A bound on the norm of an array's error, relative to the norm of the array.

    Attributes:
        bound: What a test allows.
        h200: The largest error of `make test-gpu` on an H200, if it has been measured.
        cpu: That of the cases that a CPU runs.
    """

    bound: float
    h200: float | None
    cpu: float | None


TOLERANCES = {
    # A folded scheme's losses and parameters, against the reference engine on a CPU.
    "scheme in fp64": Tolerance(1e-9, h200=None, cpu=6.5e-15),
    "scheme in fp32": Tolerance(1e-5, h200=None, cpu=1.1e-7),
    # A kernel's output and gradients in bf16, against its plain function in fp32. One
    # rounding to bf16 gives an error of 0.002.
    "attention": Tolerance(0.01, h200=None, cpu=0.005),
    "loss": Tolerance(0.01, h200=None, cpu=0.0023),
    "experts": Tolerance(0.01, h200=None, cpu=0.0029),
    "packed product": Tolerance(0.01, h200=None, cpu=0.0027),
    # Rounding two normal operands gives 0.013 in `int8`, and 0.038 in `fp8`.
    "int8 product": Tolerance(0.02, h200=None, cpu=0.0092),
    "fp8 product": Tolerance(0.05, h200=None, cpu=0.038),
}


def measure_error(found: Any, expected: Any) -> float:
    """Returns the largest relative error among the arrays of two trees."""
    import jax

    def measure(x: Any, right: Any) -> float:
        x, right = np.asarray(x, np.float64), np.asarray(right, np.float64)
        assert x.shape == right.shape
        # A bias that has hardly moved would be judged by the rounding of its gradient.
        scale = max(np.linalg.norm(right), 1e-3)
        return np.linalg.norm(x - right) / scale

    return float(np.max(jax.tree.leaves(jax.tree.map(measure, found, expected))))


@pytest.fixture
def hold(request: pytest.FixtureRequest) -> Callable[[str, Any, Any], None]:
    """Asserts that two trees agree within a row of `TOLERANCES`."""

    def hold(row: str, found: Any, expected: Any) -> None:
        error = measure_error(found, expected)
        request.node.user_properties.append((row, error))
        assert error <= TOLERANCES[row].bound, row

    return hold


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "gpu: needs a GPU, as `make test-gpu` has")


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("gpu"):
        import jax

        if jax.default_backend() != "gpu":
            pytest.skip("needs a GPU")


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if not any("tests/gpu" in path for path in config.args):
        return
    reports = terminalreporter.getreports("passed") + terminalreporter.getreports(
        "failed"
    )
    measured = [pair for report in reports for pair in report.user_properties]
    for name, tolerance in TOLERANCES.items():
        if errors := [error for row, error in measured if row == name]:
            line = f"{name}: largest error {np.max(errors):.2g} of {tolerance.bound:g}"
            terminalreporter.write_line(line)
