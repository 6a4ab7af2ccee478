"""Tracing a large model takes seconds, so a program traces its loss only once."""

import pytest

from diamond.compiler.plan.plan import list_step_variants
from diamond.dsl.load import load_text
from tests.compiler.programs import program_of
from tests.helpers.schemes import task_of

SCHEME = """\
mesh { site = 2; host = 2 }
replicas over site { consistency = local(every = 2) }
parallelism { zero(stage = 1) over host }
"""


@pytest.mark.parametrize("num_microbatches", [1, 2])
def test_the_plan_and_all_steps_share_one_trace(num_microbatches):
    scheme, _ = load_text(f"{SCHEME}train {{ accumulate = {num_microbatches} }}")
    task = task_of(scheme)
    num_traces = 0

    def loss(params, batch):
        nonlocal num_traces
        num_traces += 1
        return task.loss(params, batch)

    program = program_of(scheme, task._replace(loss=loss))
    variants = list_step_variants(program.plan)
    assert len(variants) == 2
    for due in variants:
        program.executables.trace_step(due)
    assert num_traces == 1
