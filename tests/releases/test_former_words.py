"""A stored scheme opens with words and values that a new one may not have."""

from pathlib import Path

import pytest

import diamond
from diamond.runtime.core.checkpoints.identity import read_saved_scheme

TWO = "mesh { a = 2 }\nreplicas over a { consistency = %s }"


@pytest.mark.parametrize(
    ("stored", "meaning"),
    [
        (TWO % "asynchronous(delays = delays(law = geometric))", "n='geometric'"),
        (TWO % "local(every = 2, outer = slowmo(momentum = 1.0))", "m=0.999999999"),
        (TWO % "local(every = 2, outer = bmuf(momentum = 1, lr = 1))", "m=0.999999999"),
        ("train { optimizer = sgd(lr = 0.1, momentum = 1.0) }", "0.999999999"),
        ("train { optimizer = adamw(lr = 0.1, weight_decay = -0.01) }", "-0.01"),
        ("train { optimizer = sgd(lr = cosine(peak = 0.1, end = -0.01)) }", "-0.01"),
        ("model transformer { expansion = 2000 }", "expansion=2000"),
    ],
)
def test_only_a_stored_scheme_has_a_former_form(stored, meaning):
    assert meaning in repr(read_saved_scheme({"scheme": stored}, Path()))
    with pytest.raises(diamond.SchemeError, match=r"D02[18]"):
        diamond.loads(stored)
