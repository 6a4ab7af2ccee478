"""Draws schemes in which padding, folding, clients and rare pairs of choices meet.

Each has a small transformer in fp64 and reads the text of `write_corpus`. Its mesh may
have more devices than the tests have, since it can be folded onto fewer.
"""

import math
import random
from dataclasses import replace
from typing import NamedTuple

from diamond.dsl.legality.rules import iter_findings
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import (
    AllReduce,
    Axis,
    Elastic,
    Even,
    Int8,
    Local,
    Parallel,
    Pipeline,
    Replicas,
    Scheme,
    Sequence,
    Tensor,
    Zero,
)
from tests.helpers import products
from tests.helpers.schemes import choose_batch_size

MIXED_FEATURES = ("padding", "several axes", "folding", "pair", "clients", "products")
MAX_DEVICES, MAX_FOLDED_DEVICES = 8, 36
RULES = (*products.RULES, Local(every=4, buffer=2), Elastic(every=4, offset="before"))
# The servers and the gossip are what the rarer rules and codecs meet least often.
CENTRALIZATIONS = (
    AllReduce(algorithm="gather"),
    *(each for each in products.CENTRALIZATIONS if not isinstance(each, AllReduce)),
)


class Draw(NamedTuple):
    """A scheme, the number of devices that run it, and its `MIXED_FEATURES`."""

    scheme: Scheme
    num_devices: int
    features: frozenset[str]


def draw_mixed(seed: int) -> Draw:
    """Draws a legal scheme with at least three of `MIXED_FEATURES`."""
    rng = random.Random(seed)
    features = frozenset(rng.sample(MIXED_FEATURES, rng.choice((3, 4, 5, 6))))
    if features >= {"padding", "several axes", "pair"}:
        features |= {"folding"}  # These need twelve devices.
    while True:
        scheme = _draw_any(rng, features)
        size = math.prod(axis.size for axis in scheme.mesh)
        counts = [count for count in range(1, MAX_DEVICES + 1) if size % count == 0]
        counts = [
            count for count in counts if (count < size) == ("folding" in features)
        ]
        if (
            counts
            and size <= MAX_FOLDED_DEVICES
            and not any(found.severity == "error" for found in iter_findings(scheme))
        ):
            return Draw(scheme, rng.choice(counts), features)


def _draw_any(rng: random.Random, features: frozenset[str]) -> Scheme:
    scheme = _draw_one_device(rng, features)
    # A pair needs a second replica, while clients can take turns on one.
    num_sites = rng.choice((2, 3) if "pair" in features else (1, 2, 3))
    # Adapters this small are replicated instead of padded, and a codec that would
    # compress nothing is refused.
    has_shards = not (scheme.train.adapt and "padding" in features)
    coded = Zero(2, Int8(block=8)) if has_shards else Zero(2)
    axes = [("site", num_sites, ()), *_draw_shards(rng, features, coded)]
    scheme = replace(
        scheme,
        mesh=tuple(Axis(name, size) for name, size, _ in axes),
        parallelism=tuple(
            Parallel(each, name) for name, _, strategies in axes for each in strategies
        ),
        replicas=(_draw_replicas(rng, features, num_sites),),
    )
    data = replace(
        scheme.data,
        batch=choose_batch_size(scheme),
        partition=Even() if "clients" in features else None,
    )
    return replace(scheme, data=data)


def _draw_one_device(rng: random.Random, features: frozenset[str]) -> Scheme:
    # A tiny `eps` would magnify the rounding in gradients that are zero.
    optimizers = ("sgd(lr = 0.1, momentum = 0.5)", "adam(lr = 0.01, eps = 0.001)")
    model = ("tied = true", "bias = all", "dropout = 0.1", "kv_heads = 2", "")
    train = ("clip = 0.5", "accumulate = 2", "remat = block", "adapt = lora(rank = 2)")
    return load_text(f"""
        model transformer {{
          layers = 2; width = 16; heads = 4; context = 12; expansion = 2
          {rng.choice(model)}
        }}
        data text {{ files = "*.jsonl"; tokenizer = "tokenizer.json" }}
        train {{
          optimizer = {rng.choice(optimizers)}; steps = 12; precision = fp64
          products = {"int8" if "products" in features else "none"}
          {rng.choice((*train, "", ""))}
        }}
    """)[0]


def _draw_shards(
    rng: random.Random, features: frozenset[str], coded: Zero
) -> list[tuple]:
    """Draws the axes inside a replica, each with its size and its strategies."""
    zero = rng.choice((Zero(1), Zero(2), Zero(3), Zero(3), coded))
    # Neither 3 nor 5 divides the model's width.
    size = rng.choice((3, 3, 5)) if "padding" in features else 2
    axes: list[tuple] = []
    if rng.random() < 0.2:
        axes.append(("stage", 2, (Pipeline(microbatches=2),)))
    if features & {"padding", "several axes"}:
        axes.append(("host", size, (zero,)))
    if "several axes" in features:
        axes.append(("chip", 2, rng.choice(((zero,), (zero, Sequence())))))
        if rng.random() < 0.5:
            (outer, first, a), (inner, second, b) = axes[-2:]
            axes[-2:] = (outer, second, a), (inner, first, b)
    if rng.random() < 0.2:
        axes.append(("layer", 2, (Tensor(),)))
    return axes


def _draw_replicas(
    rng: random.Random, features: frozenset[str], num_sites: int
) -> Replicas:
    block = Replicas("site", consistency=rng.choice(products.RULES[:1] + RULES[7:9]))
    if "pair" in features:
        block = Replicas(
            "site",
            centralization=rng.choice(CENTRALIZATIONS),
            consistency=rng.choice(RULES),
            compression=rng.choice((products.CODECS[0], rng.choice(products.CODECS))),
        )
    if "clients" in features:
        block = replace(block, clients=num_sites + rng.choice((1, 2)))
    return block
