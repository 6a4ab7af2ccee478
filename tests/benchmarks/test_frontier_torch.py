"""PyTorch's contenders follow their schemes, or refuse them."""

import math

import jax
import numpy as np
import pytest

from benchmarks.thin_links.frontier.contest import open_contest
from benchmarks.thin_links.frontier.torch_reading import read_recipe
from benchmarks.thin_links.frontier.torch_recipe import Rounds, Sparsity

TINY = ("model.layers=1", "model.width=32", "model.heads=2", "model.context=16")
RULE, FORM = "replicas.host.consistency", "replicas.host.compression"
LOCAL = f"{RULE}=local(every = 4)"
LATE = (f"{RULE}.delay=1", "train.steps=9")


def _read(method, *overrides):
    return read_recipe(
        open_contest("ddp", [*TINY, "train.steps=8", *overrides]), method
    )


@pytest.mark.parametrize(
    ("method", "overrides", "message"),
    [
        ("diloco", [], "is no method"),
        ("ddp", [LOCAL], "consistency = synchronous"),
        ("ddp", [f"{FORM}=int8"], "`compression`"),
        ("ddp", ["train.clip=1.0"], "`clip`"),
        ("ddp", ["train.precision=bf16"], "fp32 or fp64"),
        ("demo", [f"{FORM}=tile_topk"], "sign_sgd"),
        ("torchft", [LOCAL, *LATE, f"{RULE}.progress=keep"], "`progress`"),
        ("torchft", [LOCAL, f"{RULE}.fragments=2", f"{RULE}.delay=2"], "`delay = 1`"),
        ("torchft", [LOCAL, f"{RULE}.outer=slowmo"], "outer = nesterov"),
        ("sparseloco", [LOCAL], "compression = tile_topk"),
        ("sparseloco", [LOCAL, *LATE, f"{FORM}=tile_topk"], "`delay`"),
        ("sparseloco", [LOCAL, f"{FORM}=tile_topk(mean = all)"], "`mean`"),
        ("sparseloco", [LOCAL, f"{FORM}=tile_topk(bits = 4)"], "bits = 2"),
    ],
)
def test_a_scheme_that_a_method_would_not_follow_is_refused(method, overrides, message):
    with pytest.raises(ValueError, match=message):
        _read(method, *overrides)


def test_a_recipe_has_the_numbers_and_batches_of_its_scheme():
    form = f"{FORM}=tile_topk(density = 0.25, tile = 16, decay = 0.5, at_least = 3)"
    recipe = _read("sparseloco", LOCAL, form)
    assert recipe.sparsity == Sparsity(0.25, 3, 16, 2, 0.5, has_dct=False)
    assert recipe.rounds._replace(fragments=()) == Rounds(4, (), 0, 0.0, 1.0, 0.0)
    batch = open_contest("ddp", TINY).data.batch_at(5)
    np.testing.assert_array_equal(recipe.get_batch(5, 3)["y"], batch["y"][12:])


@pytest.mark.parametrize(("bits", "value_bytes"), [(2, 512 // 4 + 4 * 4), (16, 1024)])
@pytest.mark.slow
def test_a_round_is_one_message_with_places_of_12_bits(bits, value_bytes):
    torch = pytest.importorskip("torch", reason="needs torch")
    from benchmarks.thin_links.frontier.torch_sparse import SparseMean

    messages = []

    def gather(message):
        messages.append(message)
        return message[None]

    matrix = torch.randn(128, 128, generator=torch.Generator().manual_seed(0))
    largest = matrix.abs().argmax()
    SparseMean([matrix], Sparsity(1 / 32, 1, 64, bits, 1, False), gather).average(
        [matrix]
    )
    assert [message.nbytes for message in messages] == [512 * 12 // 8 + value_bytes]
    assert matrix.count_nonzero() == 512 and matrix.flatten()[largest] != 0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ddp-muon", "torchft", "sparseloco", "demo"])
def test_pytorch_trains_as_diamond_does(name):
    pytest.importorskip("torch", reason="needs torch")
    if name == "torchft":
        pytest.importorskip("torchft", reason="needs torchft")
    from benchmarks.thin_links.frontier.same_model import CASES, compare

    method, overrides = CASES[name]
    with jax.enable_x64(True):
        apart = compare((*TINY, *overrides, "train.precision=fp64"), method)
    assert apart.parameters < 1e-6


@pytest.mark.slow
def test_a_curve_falls_and_ends_with_the_run():
    pytest.importorskip("torch", reason="needs torch")
    from benchmarks.thin_links.frontier.torch_curves import train_with_torch

    overrides = [*TINY, "train.steps=10", "train.optimizer=adamw(lr = 0.01)"]
    losses = [j() for j in train_with_torch(overrides, "ddp", is_compiled=False)]
    assert len(losses) == 10
    assert math.log(256) > losses[3] > losses[6] > losses[9]
