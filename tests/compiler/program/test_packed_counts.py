"""A base in few bits takes fewer bytes, and has as many parameters as ever."""

from pathlib import Path

import pytest

from diamond.compiler.passes.count_memory import count_bytes
from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session

PIPELINE = "mesh { stage = 2 }; parallelism { pipeline over stage }"


def open_tuning(precision, base="", layout=""):
    text = f"""
    model transformer {{ layers = 3; width = 24; heads = 3; context = 8 }}
    data text {{ batch = 4 }}
    train {{ precision = {precision}; adapt = lora(rank = 2{base}) }}
    {layout}
    """
    return open_session(load_text(text)[0], Path())


@pytest.mark.fast_cases("nf4")
@pytest.mark.parametrize("base", ["nf4", "int8", "bf16"])
def test_memory_counts_bytes_and_parameters_count_values(base):
    session = open_tuning("bf16", f", base = {base}")
    sizes = {item.name: item.bytes for item in session.plan.memory}
    assert sizes["parameters"] == count_bytes(session.task.abstract_params())
    assert session.plan.num_parameters == open_tuning("fp32").plan.num_parameters


@pytest.mark.slow
def test_stacked_blocks_count_their_values_without_the_padding():
    plan = open_tuning("bf16", ", base = nf4", PIPELINE).plan
    assert plan.num_parameters == open_tuning("fp32").plan.num_parameters
