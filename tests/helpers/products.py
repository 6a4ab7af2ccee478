"""The cross product: every rule with every centralization and every codec.

What the checker refuses is counted by its code; what it accepts is compiled and held
against the reference engine.
"""

import functools
import itertools
import math
import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

from diamond.dsl.legality.rules import check_legality, iter_findings
from diamond.dsl.vocabulary import (
    FAMILIES,
    AllReduce,
    Asynchronous,
    Average,
    Axis,
    Bmuf,
    Call,
    Cast,
    Delays,
    Dgc,
    Elastic,
    Gossip,
    Gradiveq,
    Hogwild,
    Int4,
    Int8,
    Local,
    Nesterov,
    NoCompression,
    OneBit,
    ParameterServer,
    Pipelined,
    PowerSgd,
    Proximal,
    Qsgd,
    RandomK,
    Replicas,
    Scaffold,
    Scheduled,
    Scheme,
    Sign,
    SlowMo,
    StaleSynchronous,
    Synchronous,
    Ternary,
    TileTopK,
    TopK,
    Train,
    Transformer,
    list_phases,
)
from tests.helpers.covers import combine, cover

STEPS = 20
OPTIMIZER = Call("adam", (("learning_rate", 0.003),))


def _and_others(family: str, *chosen: Any) -> tuple[Any, ...]:
    """Returns terms, and with its defaults each other one of the family."""
    rows = (row for row in FAMILIES[family])
    others = {row.term for row in rows} - {type(term) for term in chosen}
    return (*chosen, *(term() for term in sorted(others, key=str)))


RULES = _and_others(
    "consistency",
    Synchronous(),
    Pipelined(delay=2),
    StaleSynchronous(bound=2, delays=Delays(mean=1.0, seed=3)),
    Asynchronous(max_staleness=3),
    Asynchronous(max_staleness=2, compensation="damped"),
    Asynchronous(max_staleness=2, compensation="dc", delays=Delays("geometric")),
    Hogwild(max_staleness=2),
    Local(every=4),
    Local(every=4, outer=Nesterov()),
    Local(every=4, outer=SlowMo()),
    Local(every=4, outer=Bmuf()),
    Local(every=4, outer=Bmuf(nesterov=False, momentum=0.5)),
    Local(every=4, outer=Average(), state="average"),
    Local(every=4, outer=Average(), state="reset"),
    Local(every=4, outer=Nesterov(), fragments=2, delay=1, merge=0.5),
    Local(every=4, correction=Scaffold()),
    Local(every=4, outer=Nesterov(), correction=Proximal(mu=0.5)),
    Elastic(every=4),
)
CENTRALIZATIONS: tuple[Any, ...] = (
    AllReduce(),
    AllReduce(algorithm="ring"),
    AllReduce(algorithm="tree"),
    AllReduce(algorithm="two_phase"),
    AllReduce(reduce="adasum"),
    AllReduce(reduce="majority"),
    ParameterServer(),
    ParameterServer(shards=1, backup=1),
    Gossip(topology="ring"),
    Gossip(topology="exponential"),
    Gossip(topology="exponential", push_sum=True),
    Gossip(topology="hypercube"),
    Gossip(topology="complete"),
    Gossip(topology="pairs"),
    Gossip(topology="chain", push_sum=True),
)
CODECS = _and_others(
    "compression",
    NoCompression(),
    Cast("bf16"),
    Cast("fp8_e4m3", feedback=True),
    Int8(block=8),
    Int8(block=8, feedback=False),
    Int4(block=8),
    Int4(block=8, feedback=False),
    Qsgd(bits=4, bucket=8),
    Ternary(),
    Sign(block=8),
    Sign(block=8, feedback=False),
    OneBit(start=5),
    TopK(density=0.1),
    TileTopK(density=0.25, tile=4, decay=0.9),
    RandomK(density=0.2),
    Dgc(density=0.1, warmup=4),
    PowerSgd(rank=1, start=3),
    Gradiveq(slice=6, keep=2, every=4),
)


# Rule, centralization and codec of each axis of so many members, outermost first: for
# tensors larger than a block, whose last block is filled in part. The first five, which
# have each kind of these once, are what every merge runs.
_LARGER: tuple[tuple[tuple[int, ...], tuple[tuple[Any, Any, Any], ...]], ...] = (
    ((4,), ((Synchronous(), AllReduce(), Sign()),)),
    ((4,), ((Synchronous(), ParameterServer(), Sign(block=256)),)),
    (
        (4,),
        (
            (
                Synchronous(),
                Scheduled(((AllReduce(algorithm="two_phase"), 8), (AllReduce(), None))),
                OneBit(start=5),
            ),
        ),
    ),
    (
        (2, 3),
        (
            (Synchronous(), ParameterServer(), Int8(block=8)),
            (Synchronous(), AllReduce(), OneBit(start=5)),
        ),
    ),
    ((4,), ((Synchronous(), AllReduce(), PowerSgd(rank=2, start=3)),)),
    ((3,), ((Synchronous(), AllReduce(), Sign(block=256)),)),
    ((2,), ((Local(every=4), AllReduce(), Sign(block=128)),)),
    (
        (3,),
        (
            (
                Synchronous(),
                ParameterServer(shards=2),
                Scheduled(((Sign(block=96), 7), (Sign(block=256), None))),
            ),
        ),
    ),
    (
        (3, 2),
        (
            (Synchronous(), AllReduce(), OneBit(start=5)),
            (Synchronous(), AllReduce(), OneBit(start=8)),
        ),
    ),
    (
        (2, 2),
        (
            (Local(every=4, outer=Nesterov()), AllReduce(), Int8()),
            (Synchronous(), AllReduce(), OneBit(start=5)),
        ),
    ),
    ((2,), ((Local(every=4), AllReduce(), PowerSgd(rank=1)),)),
    ((4,), ((Synchronous(), AllReduce(), Dgc(density=0.01)),)),
    ((4,), ((Synchronous(), AllReduce(), Gradiveq(slice=50, keep=4, every=4)),)),
)

# Sizes of up to three axes, over 8 devices at most.
GRIDS = tuple(
    sizes
    for num in (1, 2, 3)
    for sizes in itertools.product((1, 2, 3, 4, 5, 6, 8), repeat=num)
    if math.prod(sizes) <= 8
)


@dataclass(frozen=True, slots=True)
class Sorted:
    """Combinations that the checker accepts, and why it refused the others.

    Attributes:
        accepted: Schemes.
        refused: How many schemes each code refused; a scheme counts for its first.
    """

    accepted: tuple[Scheme, ...]
    refused: Counter[str]

    def __str__(self) -> str:
        codes = ", ".join(f"{code} {n}" for code, n in sorted(self.refused.items()))
        return (
            f"{len(self.accepted)} accepted, {self.refused.total()} refused ({codes})"
        )


@functools.cache
def one_axis() -> Sorted:
    """Sorts the whole product over one axis."""
    choices = itertools.product(RULES, CENTRALIZATIONS, CODECS)
    return sort(scheme_of((4,), (choice,), "fp32") for choice in choices)


def _list_legal_choices() -> list[tuple[Any, Any, Any]]:
    return [_choice(scheme.replicas[0]) for scheme in one_axis().accepted]


def list_one_axis(precision: str) -> list[Scheme]:
    """Returns the legal schemes over one axis, without asking the checker again."""
    return [scheme_of((4,), (choice,), precision) for choice in _list_legal_choices()]


@functools.cache
def robust(precision: str = "fp32") -> tuple[Scheme, ...]:
    """Returns each robust mean with every rule and codec that it is legal with."""
    # They stand apart from `CENTRALIZATIONS`, whose users draw models that they refuse.
    means = [AllReduce(reduce) for reduce in ("median", "trimmed", "clipped")]
    choices = itertools.product(RULES, means, CODECS)
    return sort(scheme_of((5,), (choice,), precision) for choice in choices).accepted


@functools.cache
def pairwise(precision: str = "fp32") -> list[Scheme]:
    """Returns few schemes over one axis that have every legal pair of terms.

    A pair is a rule with a centralization, a rule with a codec, or a centralization
    with a codec. Terms count by their word, whatever their arguments; each of the
    settings listed above is in a scheme too.
    """

    def features(choice: tuple[Any, Any, Any]) -> set[Any]:
        return combine(map(type, choice), 2) | combine(choice, 1)

    chosen = cover(_list_legal_choices(), features)
    return [scheme_of((4,), (choice,), precision) for choice in chosen]


@functools.cache
def split_pairwise(precision: str = "fp32") -> tuple[list[Scheme], list[Scheme]]:
    """Returns those of `pairwise` that every merge runs, and the others.

    The first have every setting, and every pair with a centralization. A codec meets
    only `synchronous` and `local` for sure: one hands it gradients, one displacements.
    """

    def features(scheme: Scheme) -> set[Any]:
        choice = _choice(scheme.replicas[0])
        rule, centralization, codec = map(type, choice)
        pairs = {(rule, centralization), (centralization, codec)}
        if rule in (Synchronous, Local):
            pairs.add((rule, codec))
        return pairs | combine(choice, 1)

    first = cover(pairwise(precision), features)
    return first, [scheme for scheme in pairwise(precision) if scheme not in first]


def two_axes(precision: str = "fp32", one_in: int = 1) -> Sorted:
    """Sorts pairs of axes: every rule and centralization outside every other.

    The codec of each is the next one that it goes with over one axis, so that all of
    them take part.

    Args:
        precision: The precision of the schemes.
        one_in: Of so many pairs one is taken.
    """
    kinds: dict[Any, list[Replicas]] = {}
    for scheme in one_axis().accepted:
        block = scheme.replicas[0]
        kinds.setdefault((block.consistency, block.centralization), []).append(block)
    turns = {kind: itertools.cycle(blocks) for kind, blocks in kinds.items()}
    return sort(
        scheme_of((2, 2), (_choice(next(turns[a])), _choice(next(turns[b]))), precision)
        for a, b in itertools.islice(
            itertools.product(kinds, repeat=2), 0, None, one_in
        )
    )


@functools.cache
def chosen_pairs(precision: str = "fp32") -> tuple[Scheme, ...]:
    """Returns every eighth pair of axes, and the few that have `onebit`."""
    accepted = two_axes(precision).accepted
    return tuple(
        scheme
        for place, scheme in enumerate(accepted)
        if place % 8 == 0 or has_onebit(scheme)
    )


def has_onebit(scheme: Scheme) -> bool:
    """Whether 1-bit Adam is among a scheme's codecs."""
    phases = [p for block in scheme.replicas for p in list_phases(block.compression)]
    return any(isinstance(phase.value, OneBit) for phase in phases)


@functools.cache
def drawn(num: int, precision: str = "fp32", seed: int = 0) -> tuple[Scheme, ...]:
    """Draws legal schemes: 1 to 3 axes of 1 to 8 members, some of them scheduled."""
    rng = random.Random(seed)
    found: dict[Scheme, None] = {}
    while len(found) < num:
        sizes = rng.choice(GRIDS)
        choices = tuple(draw_choice(rng) for _ in sizes)
        scheme = scheme_of(sizes, choices, precision)
        if not any(f.severity == "error" for f in iter_findings(scheme)):
            found[scheme] = None
    return tuple(found)


def draw_legal(draw: Callable[[random.Random], Scheme], seed: int) -> Scheme:
    """Returns the first of a seed's draws that the checker accepts."""
    rng = random.Random(seed)
    while True:
        scheme = draw(rng)
        if not any(found.severity == "error" for found in iter_findings(scheme)):
            return scheme


def draw_kv_heads(rng: random.Random, model: Transformer) -> Transformer:
    """Returns the model with any number of key heads, without advancing `rng`."""
    counts = [count for count in range(1, model.heads) if model.heads % count == 0]
    kv_heads = random.Random(repr(rng.getstate())).choice([None, *counts])
    return replace(model, kv_heads=kv_heads)


def star(precision: str = "fp32") -> tuple[Scheme, ...]:
    """Returns legal schemes in which one choice at most is not the default."""
    plain = (RULES[0], CENTRALIZATIONS[0], CODECS[0])
    return sort(
        scheme_of((4,), (choice,), precision)
        for choice in itertools.product(RULES, CENTRALIZATIONS, CODECS)
        if sum(a != b for a, b in zip(choice, plain, strict=True)) <= 1
    ).accepted


def larger_than_a_block(precision: str = "fp32") -> tuple[Scheme, ...]:
    """Returns schemes for a task with a tensor of three dims and many values."""
    made = [scheme_of(sizes, choices, precision) for sizes, choices in _LARGER]
    sorted_out = sort(made)
    assert len(sorted_out.accepted) == len(made), sorted_out
    return sorted_out.accepted


def draw_choice(rng: random.Random) -> tuple[Any, Any, Any]:
    """Draws a choice of each kind; each is the default half of the time."""
    return (
        _scheduled(rng, RULES, 4),
        _scheduled(rng, CENTRALIZATIONS, 1),
        _scheduled(rng, CODECS, 1),
    )


def _scheduled(rng: random.Random, choices: tuple[Any, ...], unit: int) -> Any:
    first, second = (rng.choice((choices[0], rng.choice(choices))) for _ in range(2))
    if rng.random() < 0.75 or first == second:
        return rng.choice((first, second))
    return Scheduled(((first, unit * rng.randint(1, 3)), (second, None)))


def sort(schemes: Iterable[Scheme]) -> Sorted:
    """Asks the checker about each scheme; what it finds must say what to do."""
    accepted: list[Scheme] = []
    refused: Counter[str] = Counter()
    for scheme in schemes:
        findings = check_legality(scheme)
        assert all(each.expected or each.help for each in findings), findings
        errors = [f for f in findings if f.severity == "error"]
        if errors:
            refused[errors[0].code] += 1
        else:
            accepted.append(scheme)
    return Sorted(tuple(accepted), refused)


def scheme_of(
    sizes: tuple[int, ...], choices: tuple[tuple[Any, Any, Any], ...], precision: str
) -> Scheme:
    """Returns a scheme of (rule, centralization, codec) an axis, outermost first."""
    names = ("site", "host", "chip")[-len(sizes) :]
    return Scheme(
        "product",
        train=Train(optimizer=OPTIMIZER, steps=STEPS, precision=precision),
        mesh=tuple(Axis(n, size) for n, size in zip(names, sizes, strict=True)),
        replicas=tuple(
            Replicas(name, consistency=when, centralization=who, compression=form)
            for name, (when, who, form) in zip(names, choices, strict=True)
        ),
    )


def _choice(block: Replicas) -> tuple[Any, Any, Any]:
    return block.consistency, block.centralization, block.compression
