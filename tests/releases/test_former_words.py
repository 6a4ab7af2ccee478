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


@pytest.mark.slow
def test_a_sweep_up_to_a_momentum_of_1_keeps_its_journal(tmp_path, call_json):
    (tmp_path / "s.diamond").write_text("""
        model mlp { width = 2; layers = 1 }; data digits { batch = 8 }
        train { optimizer = sgd(lr = 0.1, momentum = 0.999999999); steps = 2 }
        vary { train.optimizer.momentum = 0.5 .. 0.999999999 }""")
    options = f"--out={tmp_path}", "--trials=1", "--format=json"
    call_json("sweep", tmp_path / "s.diamond", *options)
    # Release 0.7.0 gives the sweep this name, with 1.0 for both numbers.
    assert (tmp_path / "s-beaada/journal.jsonl").exists()
