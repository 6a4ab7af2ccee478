"""A pytest plugin: a skip that nobody expects is a failure.

A skipped test looks green, so a library that is missing from the lock would otherwise
turn whole files off unnoticed.
"""

from collections.abc import Generator

import pytest

# How the reasons begin.
EXPECTED = (
    # Extras that are too large for the lock.
    "needs torch",
    "needs transformers",
    "needs peft",
    "needs bitsandbytes",
    "needs timm",
    "needs Ray",
    "needs the loaders",
    "needs Jupyter",
    "needs XLA's compilers",
    # What a machine may lack.
    "needs a GPU",
    "needs namespaces",
    "needs Open MPI",
    "needs SLURM",
    "needs Linux",
    "needs IPv6",
    "needs Chromium",
    "needs SeaweedFS",
    "needs Neovim",
    "needs setpriv",
    "needs the Hugging Face hub",
)


def fail_if_unexpected[Report: (pytest.TestReport, pytest.CollectReport)](
    report: Report,
) -> Report:
    """Turns the report of a skip into that of a failure, unless it is expected."""
    if report.skipped and not hasattr(report, "wasxfail"):
        path, line, reason = report.longrepr
        reason = reason.removeprefix("Skipped: ")
        if not reason.startswith(EXPECTED):
            report.outcome = "failed"
            report.longrepr = (
                f"{path}:{line}: unexpected skip: {reason}\n"
                "Add what is missing to requirements.lock, or begin the reason with "
                "one of those in tests/helpers/skips.py."
            )
    return report


# Both run in the process that made the report, so xdist sends the failure on.
@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport[Report: (pytest.TestReport, pytest.CollectReport)]() -> (
    Generator[None, Report, Report]
):
    return fail_if_unexpected((yield))


pytest_make_collect_report = pytest_runtest_makereport
