"""The bytes of each step, held against their mean in the plan."""

from pathlib import Path

import pytest

from diamond.compiler.plan.step_bytes import make_byte_counter
from diamond.dsl.load import load_scheme
from diamond.runtime.assembly.session import open_session

EXAMPLES = Path(__file__).parents[4] / "examples"


# With fragments that land late, with phases, and with the traffic of strategies.
@pytest.mark.fast_cases("mixed")
@pytest.mark.parametrize("name", ["streaming", "mixed", "five_axes"])
def test_the_steps_of_a_run_sum_up_to_the_plans_mean(name: str) -> None:
    scheme, _ = load_scheme(EXAMPLES / f"{name}.diamond")
    plan = open_session(scheme, EXAMPLES, engine=None).plan
    count = make_byte_counter(plan)
    steps = [count(step) for step in range(plan.steps)]
    assert len({tuple(each.values()) for each in steps}) > 1
    for axis, mean in plan.wire_bytes().items():
        total = sum(each[axis] for each in steps)
        assert total == pytest.approx(mean * plan.steps, abs=plan.steps)
