"""An own loss on the built-in transformer gives the same result under any strategy."""

import dataclasses

import jax
import pytest

from diamond.dsl.legality.finding import LegalityError
from diamond.dsl.vocabulary import Expert, Pipeline, Sequence, Tensor, Zero
from diamond.runtime.core.reference import ReferenceEngine
from tests.helpers import own_blocks as own
from tests.helpers.shards import MODEL, cut_scheme

AXES = {
    "zero": Zero(3),
    "pipeline": Pipeline(microbatches=2),
    "bubble": Pipeline("zero_bubble", microbatches=2),
    "expert": Expert(experts=4, capacity=0.75, balance=0.3),
    "ring": Sequence("ring"),
    "all_to_all": Sequence("all_to_all"),
    "tensor": Tensor(),
}


@pytest.fixture(autouse=True)
def _fp64():
    jax.config.update("jax_enable_x64", True)


def scheme_of(case):
    words = case.split()
    return cut_scheme(
        *((word, 2, AXES[word]) for word in words if word in AXES),
        model=dataclasses.replace(MODEL, layers=2, dropout=0.2 * ("dropout" in words)),
        optimizer=own.SGD,
        offload="parameters" if "offload" in words else "none",
        accumulate=1 + ("accumulate" in words),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "loss"),
    [
        ("ring", own.shifted),
        ("zero all_to_all tensor dropout", own.twice),
        ("pipeline", own.plain),
        ("pipeline all_to_all tensor", own.shifted),
        ("bubble dropout", own.shifted),
        ("expert", own.twice),
        ("expert ring dropout accumulate", own.shifted),
        ("pipeline expert", own.shifted),
        ("offload dropout", None),
        ("offload zero expert accumulate", None),
        ("offload expert ring dropout", own.shifted),
    ],
)
def test_the_program_equals_the_reference(case, loss):
    scheme = scheme_of(case)
    program = own.compile_own(scheme, loss=loss)
    reference = ReferenceEngine(scheme, program.task)
    own.assert_close(own.train_briefly(program), own.train_briefly(reference))
    program.certify()


@pytest.mark.slow
def test_an_own_loss_gets_the_balance_term_in_training_only():
    ours, built_in = (
        own.train_briefly(own.compile_own(scheme_of("expert"), loss=loss))
        for loss in (own.plain, None)
    )
    own.assert_close(ours[::2], built_in[::2])
    own.assert_close(ours[1]["loss"], built_in[1]["loss"])


@pytest.mark.fast_cases("expert")
@pytest.mark.parametrize("case", ["pipeline", "ring", "expert"])
def test_a_loss_that_would_read_shards_is_refused(case):
    with pytest.raises(LegalityError, match=f"reads the parameters.*over {case}"):
        own.make_own_task(scheme_of(case), loss=own.decayed)


def test_tokens_that_do_not_split_are_refused():
    def loss(model, batch):
        return own.entropies(model(batch["x"][:, :-1]), batch["x"][:, 1:]).mean()

    with pytest.raises(ValueError, match=r"7 tokens.*cut the outputs"):
        own.compile_own(scheme_of("ring"), loss=loss)
