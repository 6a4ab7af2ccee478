"""Draws schemes and links from a seed.

Each kind of scheme in `_KINDS` is drawn once before any is drawn again, and each scheme
meets a fast, a middling and a slow link. Nothing here consults the cost model.
"""

import random
from collections.abc import Callable
from typing import NamedTuple

# In bits a second. The thread that delays frames falls behind above the total rate.
MIN_RATE, MAX_TOTAL_RATE = 1.2e6, 40e6
MIN_LATENCY, MAX_LATENCY = 0.002, 0.04
_QUANTIZERS = ("cast(to = bf16)", "int8", "int4", "sign", "qsgd(bits = 4)")
_SPARSE = (
    "topk(density = 2 %)",
    "tile_topk(density = 1.5625 %, bits = 1)",
    "tile_topk(density = 3.125 %, bits = 2)",
    "powersgd(rank = 2, start = 0)",
)


class Draw(NamedTuple):
    """A scheme and its links.

    Attributes:
        name: The hosts and what they exchange.
        text: The scheme, without `hardware`.
        rates: Bits a second, fast first.
        latency: Seconds one way.
    """

    name: str
    text: str
    rates: list[float]
    latency: float


def _replicate(consistency: str, compression: str) -> str:
    clauses = f"consistency = {consistency}; compression = {compression}"
    return f"replicas over host {{ {clauses} }}"


def _draw_local(rng: random.Random) -> str:
    return f"local(every = {rng.choice((12, 16, 24))})"


def _draw_delayed(rng: random.Random) -> str:
    every = rng.choice((6, 12, 16))
    delay = rng.choice((every // 2, every - 1))
    return f"local(every = {every}, delay = {delay}, progress = keep)"


def _draw_zero(rng: random.Random) -> str:
    return f"parallelism {{ zero(stage = {rng.choice((1, 2, 3))}) over host }}"


_KINDS: tuple[Callable[[random.Random], str], ...] = (
    lambda rng: _replicate("synchronous", "none"),
    lambda rng: _replicate("synchronous", rng.choice(_QUANTIZERS)),
    lambda rng: _replicate("synchronous", rng.choice(_SPARSE)),
    lambda rng: _replicate("pipelined", rng.choice(("none", *_QUANTIZERS))),
    lambda rng: _replicate(_draw_local(rng), "none"),
    lambda rng: _replicate(_draw_local(rng), rng.choice(_QUANTIZERS)),
    lambda rng: _replicate(_draw_local(rng), rng.choice(_SPARSE)),
    lambda rng: _replicate(_draw_delayed(rng), rng.choice(_QUANTIZERS)),
    lambda rng: _replicate(_draw_delayed(rng), rng.choice(_SPARSE)),
    lambda rng: rng.choice((_draw_zero(rng), "parallelism { tensor over host }")),
)


def draw_schemes(seed: int, count: int) -> list[Draw]:
    """Returns so many schemes, with three links each."""
    rng = random.Random(seed)
    return [_draw_scheme(rng, _KINDS[i % len(_KINDS)](rng)) for i in range(count)]


def _draw_scheme(rng: random.Random, block: str) -> Draw:
    # Three hosts would have unequal shares of two cores, which no scheme can declare.
    num_hosts = rng.choice((2, 2, 4))
    layers, width = rng.choice(((1, 80), (1, 112), (1, 144), (2, 72), (2, 88), (3, 64)))
    context, examples = rng.choice(((48, 16), (64, 8), (96, 4), (96, 12), (128, 6)))
    optimizer = rng.choice(("adamw", "adamw", "adamw", "muon"))
    batch = examples if "tensor" in block else examples * num_hosts
    sizes = f"layers = {layers}; width = {width}; heads = 4; context = {context}"
    text = f"""\
model transformer {{ {sizes} }}
data text {{ batch = {batch} }}
train {{ optimizer = {optimizer}(lr = 1e-3); steps = 2400 }}
mesh {{ host = {num_hosts} }}
{block}
"""
    ratio = (MAX_TOTAL_RATE / num_hosts / MIN_RATE) ** (1 / 3)
    rates = [round(MIN_RATE * ratio ** (i + rng.random()), -4) for i in (2, 1, 0)]
    latency = round(MIN_LATENCY * (MAX_LATENCY / MIN_LATENCY) ** rng.random(), 4)
    what = block[block.index("{") + 2 : -2].removesuffix(" over host")
    what = what.replace("consistency = ", "").replace("; compression =", ",")
    return Draw(f"{num_hosts} hosts, {what}", text, rates, latency)
