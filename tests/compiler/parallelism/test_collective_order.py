"""On a CPU, no collective can begin while ZeRO's loop over blocks still runs."""

import re

import pytest

import diamond
from diamond.dsl.load import load_text

COLLECTIVE = re.compile(r" (all-\w+|reduce-scatter|collective-permute)\(")


def list_overtaking(text):
    """Returns the collectives that follow a loop, but read nothing that it writes."""
    overtaking, waiting, tuples = [], None, {}
    for line in text.partition("\nENTRY ")[2].splitlines()[1:]:
        name, *operands = re.findall(r"%[\w.-]+", line) or [""]
        # Tuples and barriers only pass on the addresses of their arrays.
        if " tuple(" in line:
            tuples[name] = operands
        elif " opt-barrier(" in line and operands[0] in tuples:
            tuples[name] = tuples[operands[0]]
        elif " get-tuple-element(" in line and operands[0] in tuples:
            operands = [
                tuples[operands[0]][int(re.search(r"\), index=(\d+)", line)[1])]
            ]
        if " while(" in line and '"n":"16"' in line:
            waiting = {name}
        elif waiting and waiting.intersection(operands):
            waiting.add(name)
        elif waiting and COLLECTIVE.search(line):
            overtaking.append(name)
    assert waiting
    return overtaking


@pytest.mark.filterwarnings("ignore:D153")
@pytest.mark.fast_cases("lora")
@pytest.mark.parametrize("adapt", ["adapt = lora(rank = 2)", ""], ids=["lora", "full"])
def test_each_collective_waits_for_the_loop_before_it(adapt):
    scheme, _ = load_text(f"""
        model transformer {{ layers = 16; width = 8; heads = 2; context = 4 }}
        data text {{ batch = 4 }}
        train {{ optimizer = sgd(lr = 0.1); remat = block; {adapt} }}
        mesh {{ a = 2 }}
        parallelism {{ zero(stage = 3) over a }}
    """)
    program = diamond.compile(scheme)
    assert (
        list_overtaking(program.executables.compile_step(frozenset()).as_text()) == []
    )
    program.certify()
