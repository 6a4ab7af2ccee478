"""`sweep --for` and `plan --budget` read times alike."""

import pytest

from diamond.runtime.cli.commands.sweep import sweep
from diamond.runtime.tools.autoconfig.goals import Goal


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("30m", 1800), ("1.5 d", 129_600), ("1_000s", 1000), ("2e3 ms", 2)],
)
def test_sweep_and_plan_read_the_same_times(text, seconds):
    context = sweep.make_context("sweep", ["a.diamond", "--for", text])
    assert context.params["seconds"] == Goal().with_budget(text).seconds == seconds
