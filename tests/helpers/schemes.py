"""Schemes to test with: strategies that draw legal ones, and a fixed catalogue.

`draw_with` draws those that have one of `FEATURES`, such as a population or experts.
Their counts and widths are often no powers of two. Dividing by such a power is exact
and leaves no remainder of a block, so it would hide misplaced divisions and padding.
`drawn_terms.py` puts plugins' terms and outer optimizers into these draws.

Also two tasks so small that their programs compile at once: one with leaves whose sizes
(30, 5, 15 and 3) are no multiples of any block, and one with a kernel of three dims and
1200 values, which is more than a block of any codec.
"""

import dataclasses
import functools
import itertools
import json
import math
import random
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from hypothesis import strategies as st

from diamond.compiler.step.task import Task
from diamond.dsl.legality.rules import iter_findings
from diamond.dsl.legality.training import count_batch_parts
from diamond.dsl.support import list_objections
from diamond.dsl.vocabulary import (
    Average,
    Axis,
    Bottleneck,
    ByLoss,
    ByRate,
    Call,
    Cast,
    Ema,
    Ensemble,
    Expert,
    Int8,
    Local,
    Lora,
    Mlp,
    Nesterov,
    NoCompression,
    Parallel,
    Pipeline,
    Population,
    Range,
    Replicas,
    Rotated,
    Rows,
    Scheduled,
    Scheme,
    Sequence,
    Synchronous,
    Tensor,
    Text,
    TextSource,
    Train,
    Transformer,
    Zero,
    list_phases,
)
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from tests.helpers import products
from tests.helpers.cut_bits import draw_cut_bits

STEPS = 50
NAMES = ("site", "host", "chip")
NARROW_TYPES = ("bf16", "fp16", "fp8_e4m3", "fp8_e5m2")
BLOCKS = (4, 8, 16, 32)
OPTIMIZERS = (
    Call("sgd", (("learning_rate", 0.03),)),
    Call("sgd", (("learning_rate", 0.005), ("momentum", 0.9))),
    Call("adam", (("learning_rate", 0.003),)),
    Call("adamw", (("learning_rate", 0.003), ("weight_decay", 0.1))),
)


class Span(NamedTuple):
    """A rule with the steps at which it holds; `stop` is None where it never ends."""

    rule: Synchronous | Local
    start: int
    stop: int | None


# --- strategies -----------------------------------------------------------------


@st.composite
def schemes(draw: st.DrawFn, max_devices: int = 8, precision: str = "fp32") -> Scheme:
    """Draws a legal scheme of what is built, over 1 to 3 replica axes."""
    grids = _grids(draw(st.integers(1, 3)), max_devices)
    sizes = draw(st.sampled_from(grids))
    names = NAMES[-len(sizes) :]
    spans: list[Span] | None = None
    replicas = []
    for name in names:
        spans = draw(_spans_inside(spans))
        consistency = _schedule([(s.rule, _length(s)) for s in spans])
        replicas.append(
            Replicas(name, consistency=consistency, compression=draw(compressions()))
        )
    optimizer = draw(st.sampled_from(OPTIMIZERS))
    return Scheme(
        "drawn",
        train=Train(optimizer=optimizer, steps=STEPS, precision=precision),
        mesh=tuple(Axis(name, n) for name, n in zip(names, sizes, strict=True)),
        replicas=tuple(replicas),
    )


def codecs() -> st.SearchStrategy[Any]:
    """Draws a codec."""
    return st.one_of(
        st.just(NoCompression()),
        st.builds(Cast, to=st.sampled_from(NARROW_TYPES), feedback=st.booleans()),
        st.builds(Int8, block=st.sampled_from(BLOCKS), feedback=st.booleans()),
    )


@st.composite
def compressions(draw: st.DrawFn) -> Any:
    """Draws a codec or a schedule of codecs."""
    num_phases = draw(st.sampled_from((1, 1, 2, 3)))
    lengths = [draw(st.integers(1, 12)) for _ in range(num_phases - 1)]
    return _schedule([(draw(codecs()), length) for length in (*lengths, None)])


def rules(every: st.SearchStrategy[int]) -> st.SearchStrategy[Local]:
    """Draws a `local` rule with a period from a strategy."""
    nesterov = st.builds(
        Nesterov,
        lr=st.sampled_from((0.4, 0.7, 1.0)),
        momentum=st.sampled_from((0.0, 0.5, 0.9)),
    )
    return st.builds(Local, every=every, outer=st.one_of(st.just(Average()), nesterov))


@st.composite
def _spans_inside(draw: st.DrawFn, outer: list[Span] | None) -> list[Span]:
    """Draws the rules of an axis, given those of the next axis outside it.

    Inside a synchronous axis an axis is synchronous. Inside `local(every = a)` its
    rules start at steps, counted from the start of that rule, that divide by their
    periods, which divide a. No rule is synchronous after a local one.
    """
    if outer is None:
        return draw(_spans(0, None, None, loose=False))
    spans: list[Span] = []
    for span in outer:
        if isinstance(span.rule, Local):
            loose = bool(spans) and isinstance(spans[-1].rule, Local)
            spans += draw(_spans(span.start, span.stop, span.rule.every, loose))
        else:
            spans.append(span)
    joined = spans[:1]
    for span in spans[1:]:
        if span.rule == joined[-1].rule and draw(st.booleans()):
            joined[-1] = joined[-1]._replace(stop=span.stop)
        else:
            joined.append(span)
    return joined


@st.composite
def _spans(
    draw: st.DrawFn, start: int, stop: int | None, every: int | None, loose: bool
) -> list[Span]:
    """Draws 1 to 3 rules that fill some steps, inside a rule of a period or none.

    They are all local where the axis was `loose` before.
    """
    spans: list[Span] = []
    here = start
    for left in reversed(range(draw(st.integers(1, 3)))):
        periods = [
            p
            for p in range(1, 6)
            if every is None or (every % p == 0 and (here - start) % p == 0)
        ]
        local = rules(st.sampled_from(periods))
        rule = draw(local if loose else st.one_of(st.just(Synchronous()), local))
        loose = isinstance(rule, Local)
        unit = rule.every if isinstance(rule, Local) else 1
        end = here + unit * draw(st.integers(1, 4))
        if left == 0 or (stop is not None and end >= stop):
            return [*spans, Span(rule, here, stop)]
        spans.append(Span(rule, here, end))
        here = end
    raise AssertionError("the last rule fills the rest")


def _length(span: Span) -> int | None:
    return None if span.stop is None else span.stop - span.start


def _schedule(phases: list[tuple[Any, int | None]]) -> Any:
    return phases[0][0] if len(phases) == 1 else Scheduled(tuple(phases))


def _grids(num_axes: int, max_devices: int) -> list[tuple[int, ...]]:
    grids = itertools.product((1, 2, 4, 8), repeat=num_axes)
    return [sizes for sizes in grids if np.prod(sizes) <= max_devices]


# --- features -------------------------------------------------------------------

# Each feature is named by the words with which a scheme's text asks for it.
GENERAL_FEATURES = ("rows", "offload = optimizer", "population", "by_loss", "by_rate")
TRANSFORMER_FEATURES = (
    "offload = parameters",
    "pipeline",
    "rotated",  # It is a codec only between stages, and not between replicas.
    "bottleneck",
    "sources",
    "remat = products",
    "experts",
    "gated = true",
    "base",
)
FEATURES = GENERAL_FEATURES + TRANSFORMER_FEATURES
RATE = "train.optimizer.lr"
# So many draws of each feature are compared with the reference engine.
GENERAL_SEEDS, TRANSFORMER_SEEDS = 8, 2
RARE_DRAWS = (
    ("rows", 13),  # Few legal draws keep their rows on the host, as this one does.
    # These have the pairs, formats and counts that `tests/test_schemes.py` would miss.
    *(("gated = true", seed) for seed in (4, 5, 7, 24)),
    ("base", 18),
    ("offload = parameters", 7),
    ("pipeline", 4),
    ("pipeline", 24),
)
# These are drawn with `is_hosted`, and also train with a host for each stage.
HOSTED_FEATURES = ("gated = true", "base")


def draw_with(feature: str, seed: int, *, is_hosted: bool = False) -> Scheme:
    """Draws a legal scheme in fp64 that has a feature, and perhaps others.

    Only the checker knows what goes together, so a combination is drawn as soon as it
    is allowed. With `rows` the model is the caller's. With `is_hosted`, the scheme has
    a pipeline whose stages can each run on a host of their own.
    """
    rng = random.Random(f"{feature} {seed}")
    # Plain schemes are legal far more often, and would be most of the draws.
    legal = (_draw_legal(rng, feature, is_hosted) for _ in range(3))
    return max(legal, key=lambda scheme: len(scheme.mesh) + len(list_features(scheme)))


def _draw_legal(rng: random.Random, feature: str, is_hosted: bool) -> Scheme:
    # A transformer is slow to compile, so only its own features' draws have one.
    is_general = feature in GENERAL_FEATURES
    others, chance = (GENERAL_FEATURES, 0.2) if is_general else (FEATURES, 0.25)
    while True:
        wanted = {feature, *(each for each in others if rng.random() < chance)}
        scheme = _draw_any(rng, wanted | {"pipeline"} if is_hosted else wanted)
        if (
            math.prod(axis.size for axis in scheme.mesh) <= 8
            and feature in list_features(scheme)
            and not any(found.severity == "error" for found in iter_findings(scheme))
            and (not is_hosted or can_host_stages(scheme))
        ):
            return scheme


def can_host_stages(scheme: Scheme) -> bool:
    """Returns whether each stage of a scheme can run on a host of its own."""
    return bool(find_hosted_pipeline(scheme)) and not list_objections(scheme, "stages")


def choose_batch_size(scheme: Scheme) -> int:
    """Returns the least number of examples from 12 on that a scheme splits evenly."""
    num_parts = count_batch_parts(scheme)
    return num_parts * math.ceil(12 / num_parts)


def list_features(scheme: Scheme) -> set[str]:
    """Returns those of `FEATURES` that a scheme has."""
    terms = [clause.strategy for clause in scheme.parallelism]
    for block in scheme.replicas:
        phases = list_phases(block.consistency)
        terms += [getattr(phase.value, "adaptive", None) for phase in phases]
    terms += [each.compression for each in terms if isinstance(each, Pipeline)]
    boundary = getattr(scheme.model, "boundary", None)
    terms.append(boundary)
    names = {
        Rows: "rows",
        Population: "population",
        ByLoss: "by_loss",
        ByRate: "by_rate",
        Pipeline: "pipeline",
        Rotated: "rotated",
        Bottleneck: "bottleneck",
    }
    found = {names.get(type(term)) for term in terms}
    found |= {f"offload = {scheme.train.offload}", f"remat = {scheme.train.remat}"}
    found.add(getattr(scheme.model, "experts", None) and "experts")
    found.add(getattr(scheme.data, "sources", None) and "sources")
    found.add(boundary and boundary.gated and "gated = true")
    found.add(scheme.train.adapt and scheme.train.adapt.base and "base")
    return found & set(FEATURES)


def _draw_any(rng: random.Random, wanted: set[str]) -> Scheme:
    offloads = [x for x in ("parameters", "optimizer") if f"offload = {x}" in wanted]
    has_transformer = "rows" not in wanted and bool(wanted & {*TRANSFORMER_FEATURES})
    model: Any = Mlp(width=rng.choice((7, 8)), layers=1)
    shards: list[Any] = [Zero(1), Zero(2), Zero(3), Zero(2, Int8(block=8))]
    if has_transformer:
        model = _draw_transformer(rng, wanted)
        shards += [Tensor(), Tensor(), Sequence("ring"), Sequence("all_to_all")]
        shards += [Expert(capacity=1.0)] * 2 if model.experts else [Expert(experts=6)]

    axes: list[tuple[str, int, Any]] = []
    if "population" in wanted:
        axes.append(("member", rng.choice((2, 3)), Population(rng.randint(2, 7))))
    elif has_transformer and rng.random() < 0.1:
        axes.append(("member", 2, Ensemble()))
    for name, chance in (("site", 0.8), ("host", 0.3)):
        if rng.random() < chance:
            size = rng.choice((2, 2, 3, 3, 4, 5))
            axes.append((name, size, _draw_replicas(rng, name, wanted)))
    if has_transformer and wanted & {"pipeline", "rotated"}:
        size = rng.choice((2, 3, 3))  # Three are legal less often.
        axes.append(("stage", size, _draw_pipeline(rng, wanted, model.layers, size)))
    if rng.random() < (0.7 if has_transformer else 0.4):
        axes.append(("chip", rng.choice((2, 3)), rng.choice(shards)))
    if "rows" in wanted:
        model, rows = None, Rows(store=rng.choice(("device", "host")))
        axes.append(("table", rng.choice((1, 2, 4, 8)), rows))

    rate = Call("cosine", (("peak", 0.02),))
    if "by_rate" not in wanted and rng.random() < 0.5:
        rate = 0.01
    name, *settings = rng.choice(
        (("sgd",), ("sgd", ("momentum", 0.9)), ("adagrad",), ("adam",), ("adamw",))
    )
    if "gated = true" in wanted and rng.random() < 0.5:  # Gates are meant for Muon.
        name, settings = "muon", []
    train = Train(
        optimizer=Call(name, (("lr", rate), *settings)),
        steps=4 if has_transformer else 24,
        precision="fp64",
        offload=(*offloads, "none")[0],
        accumulate=rng.choice((1, 2, 3)),
        clip=rng.choice((None, 0.2)),
        average=rng.choice((None, None, Ema(0.5))),
    )
    if has_transformer:
        remat = "products" if "remat = products" in wanted else None
        train = dataclasses.replace(
            train,
            adapt=_draw_adapter(rng, wanted),
            remat=remat or rng.choice(("none", "none", "block")),
        )
    varied = Range(f"{RATE}.peak" if isinstance(rate, Call) else RATE, 1e-4, 0.1)
    scheme = Scheme(
        "drawn",
        model=model,
        train=train,
        mesh=tuple(Axis(name, size) for name, size, _ in axes),
        parallelism=tuple(
            Parallel(x, name) for name, _, x in axes if not isinstance(x, Replicas)
        ),
        replicas=tuple(x for _, _, x in axes if isinstance(x, Replicas)),
        vary=(varied,) if "population" in wanted else (),
    )
    if not has_transformer:
        return scheme
    data = _draw_text(rng, wanted, choose_batch_size(scheme))
    return dataclasses.replace(scheme, data=data)


def _draw_transformer(rng: random.Random, wanted: set[str]) -> Transformer:
    width, heads = rng.choice(((16, 4), (18, 3), (20, 2), (36, 6)))
    model = Transformer(
        layers=rng.choice((1, 2, 2, 3, 3, 4)),
        width=width,
        heads=heads,
        context=rng.choice((8, 12)),
        expansion=2.0,
        tied=rng.random() < 0.5,
        positions=rng.choice(("rope", "rope", "learned")),
        bias=rng.choice(("none", "none", "all")),
        dropout=rng.choice((0.0, 0.0, 0.1)),
    )
    if wanted & {"bottleneck", "gated = true"}:
        boundary = Bottleneck(
            width=rng.choice((4, 5, 6)),
            every=rng.choice((1, 2)),
            gated="gated = true" in wanted,
        )
        model = dataclasses.replace(model, boundary=boundary)
    if "experts" in wanted:
        experts, top_k = rng.choice((3, 4)), rng.choice((1, 2))
        model = dataclasses.replace(model, experts=experts, top_k=top_k)
    return products.draw_kv_heads(rng, model)


def _draw_adapter(rng: random.Random, wanted: set[str]) -> Lora | None:
    rank = rng.choice((2, 3))
    if "base" not in wanted:
        return rng.choice((None, None, None, Lora(rank)))
    bases = ["nf4", "nf4", "int8", "fp8", "bf16", *["mxfp4"] * ("experts" in wanted)]
    return Lora(rank, base=rng.choice(bases))


def _draw_pipeline(
    rng: random.Random, wanted: set[str], layers: int, num_stages: int
) -> Pipeline:
    """Draws a pipeline, which may list unequal stages, even ones without a block."""
    schedule = rng.choice(("gpipe", "one_f_one_b", "interleaved", "zero_bubble"))
    codec = rng.choice((NoCompression(), Cast("bf16"), Cast("fp8_e4m3"), Int8(block=8)))
    cuts = sorted(rng.choices(range(layers + 1), k=num_stages - 1))
    blocks = tuple(b - a for a, b in itertools.pairwise((0, *cuts, layers)))
    pipeline = Pipeline(
        schedule,
        microbatches=rng.choice((2, 3, 5)),
        chunks=2 if schedule == "interleaved" else 1,
        compression=Rotated(rng.choice((3, 4, 8))) if "rotated" in wanted else codec,
        blocks=blocks if rng.random() < 0.3 else (),
    )
    return draw_cut_bits(pipeline, num_stages)


def _draw_text(rng: random.Random, wanted: set[str], batch: int) -> Text:
    """Draws one of the files that `write_corpus` writes, or a mixture of them."""
    text = Text(
        batch=batch,
        tokenizer="tokenizer.json",
        separator=rng.choice((None, "end", "end")),
        held_out=0.2,
    )
    if "sources" not in wanted:
        return dataclasses.replace(text, files="web.jsonl")
    weight = rng.choice((1.0, 3.0, _then(3.0, 2, 0.0)))
    return dataclasses.replace(
        text,
        sources=(
            TextSource("web", "web.jsonl", weight),
            TextSource("code", "code.jsonl"),
        ),
        held_out=rng.choice((0.2, (TextSource("books", "books.jsonl"),))),
    )


def write_corpus(folder: Path) -> None:
    """Writes three texts and their tokenizer. Most documents are shorter than a row."""
    # Most tests that import this module need no extra.
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = ["end", *"abcdefghijklmnopq"]  # Two or three devices can share 18.
    tokenizer = Tokenizer(models.WordLevel({x: i for i, x in enumerate(words)}, "a"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    rng = random.Random(0)
    for name in ("web", "code", "books"):
        texts = (rng.choices(words[1:], k=rng.randint(2, 9)) for _ in range(60))
        lines = (json.dumps({"text": " ".join(text)}) + "\n" for text in texts)
        (folder / f"{name}.jsonl").write_text("".join(lines))


def _draw_replicas(rng: random.Random, axis: str, wanted: set[str]) -> Replicas:
    rule, centralization, codec = products.draw_choice(rng)
    kinds = [k for x, k in (("by_loss", ByLoss), ("by_rate", ByRate)) if x in wanted]
    if kinds and rng.random() < 0.7:
        local = rng.choice([each for each in products.RULES if type(each) is Local])
        every = rng.choice((1, 2))
        longer = rng.choice(((2 * every,), (2 * every, 4 * every), (3 * every,)))
        adaptive = rng.choice(kinds)(longer=longer)
        rule = dataclasses.replace(local, every=every, adaptive=adaptive)
        if rng.random() < 0.3:
            rule = _then(Synchronous(), rng.randint(1, 5), rule)
    return Replicas(axis, centralization, consistency=rule, compression=codec)


# --- catalogue ------------------------------------------------------------------


def catalogue(precision: str = "fp32") -> list[Scheme]:
    """Lists schemes that have each rule, outer step and codec on 1 to 3 axes."""
    return [
        _written(name, number, precision, axes)
        for number, (name, axes) in enumerate(_CATALOGUE)
    ]


def _written(
    name: str, number: int, precision: str, axes: tuple[tuple[int, Any, Any], ...]
) -> Scheme:
    names = NAMES[-len(axes) :] if axes else ()
    return Scheme(
        name,
        train=Train(
            optimizer=OPTIMIZERS[number % len(OPTIMIZERS)],
            steps=STEPS,
            precision=precision,
        ),
        mesh=tuple(Axis(n, axis[0]) for n, axis in zip(names, axes, strict=True)),
        replicas=tuple(
            Replicas(n, consistency=axis[1], compression=axis[2])
            for n, axis in zip(names, axes, strict=True)
        ),
    )


def _then(first: Any, steps: int, second: Any) -> Any:
    return Scheduled(((first, steps), (second, None)))


_SYNC = Synchronous()
_NONE = NoCompression()
_DILOCO = Nesterov(lr=0.7, momentum=0.9)
_CATALOGUE: tuple[tuple[str, tuple[tuple[int, Any, Any], ...]], ...] = (
    ("alone", ()),
    ("one", ((1, _SYNC, _NONE),)),
    ("one_int8", ((1, _SYNC, Int8(8)),)),
    ("sync", ((8, _SYNC, _NONE),)),
    ("sync_bf16", ((8, _SYNC, Cast("bf16")),)),
    ("sync_fp16_feedback", ((4, _SYNC, Cast("fp16", feedback=True)),)),
    ("sync_e4m3_pair", ((2, _SYNC, Cast("fp8_e4m3", feedback=True)),)),
    ("sync_e5m2", ((4, _SYNC, Cast("fp8_e5m2")),)),
    ("sync_int8", ((8, _SYNC, Int8(16)),)),
    ("sync_int8_pair", ((2, _SYNC, Int8(8)),)),
    ("sync_int8_forgetful", ((4, _SYNC, Int8(32, feedback=False)),)),
    ("local", ((8, Local(4), _NONE),)),
    ("local_every_step", ((4, Local(1), _NONE),)),
    ("local_int8", ((4, Local(3), Int8(4)),)),
    ("local_bf16_pair", ((2, Local(5), Cast("bf16", feedback=True)),)),
    ("diloco", ((8, Local(5, _DILOCO), _NONE),)),
    ("diloco_int8", ((4, Local(2, _DILOCO), Int8(8)),)),
    ("sync_then_local", ((4, _then(_SYNC, 3, Local(2, _DILOCO)), _NONE),)),
    ("codec_switch", ((4, Local(3), _then(_NONE, 7, Int8(16))),)),
    ("local_then_local", ((2, _then(Local(3), 9, Local(2)), Int8(4)),)),
    ("two_tight", ((2, _SYNC, Int8(8)), (4, _SYNC, _NONE))),
    ("two_sites", ((2, Local(4, _DILOCO), Int8(8)), (4, _SYNC, _NONE))),
    ("tight_int8_inside", ((2, Local(3), _NONE), (4, _SYNC, Int8(16)))),
    (
        "nested_local",
        ((4, Local(4, _DILOCO), Cast("fp16")), (2, Local(2), Int8(4))),
    ),
    (
        "staggered",
        (
            (2, _then(_SYNC, 3, Local(4)), Int8(8)),
            (2, _then(_SYNC, 7, Local(2, _DILOCO)), _then(Cast(), 5, Int8(4))),
        ),
    ),
    (
        "three_axes",
        (
            (2, Local(4, _DILOCO), Int8(8)),
            (2, Local(2), _NONE),
            (2, _SYNC, Cast("bf16", feedback=True)),
        ),
    ),
    (
        "three_loose",
        (
            (2, Local(4), _NONE),
            (2, Local(2, _DILOCO), Cast("fp8_e4m3")),
            (2, Local(1), Int8(4, feedback=False)),
        ),
    ),
    (
        "three_tight",
        (
            (2, _SYNC, Cast("fp8_e5m2", feedback=True)),
            (2, _SYNC, Int8(32)),
            (2, _SYNC, _NONE),
        ),
    ),
)


# --- task -----------------------------------------------------------------------


@functools.cache
def tiny_task(precision: str = "fp32", optimizer: Call = OPTIMIZERS[0]) -> Task:
    """Returns a two-layer perceptron, 6 -> 5 -> 3, under mean squared error.

    The same task for the same arguments, so that what is compiled can be shared.
    """
    dtype = np.dtype(np.float64 if precision == "fp64" else np.float32)

    def init(key: jax.Array) -> Any:
        first, second = jax.random.split(key)
        return {
            "hidden": _dense(first, 6, 5, dtype),
            "out": _dense(second, 5, 3, dtype),
        }

    return Task(
        init=init,
        loss=lambda params, batch: jnp.mean(_squared_errors(params, batch)),
        measure=lambda params, batch: {
            "loss": jnp.mean(_squared_errors(params, batch), axis=1)
        },
        report=dict,
        optimizer=optax_of(optimizer),
        dims={"hidden": {"w": (), "b": ()}, "out": {"w": (), "b": ()}},
    )


@functools.cache
def wide_task(precision: str = "fp32", optimizer: Call = OPTIMIZERS[0]) -> Task:
    """Returns a convolution of 3 places, 20 -> 20, between two dense layers."""
    dtype = np.dtype(np.float64 if precision == "fp64" else np.float32)

    def init(key: jax.Array) -> Any:
        first, second, third = jax.random.split(key, 3)
        kernel = jax.random.normal(second, (3, 20, 20), dtype) / 8
        return {
            "conv": {"w": kernel, "b": jnp.zeros(20, dtype)},
            "embed": _dense(first, 1, 20, dtype),
            "out": _dense(third, 20, 3, dtype),
        }

    return Task(
        init=init,
        loss=lambda params, batch: jnp.mean(_wide_errors(params, batch)),
        measure=lambda params, batch: {
            "loss": jnp.mean(_wide_errors(params, batch), axis=1)
        },
        report=dict,
        optimizer=optax_of(optimizer),
        dims={name: {"w": (), "b": ()} for name in ("conv", "embed", "out")},
    )


def wide_task_of(scheme: Scheme) -> Task:
    """Returns the wide task with a scheme's precision and optimizer."""
    return wide_task(scheme.train.precision, scheme.train.optimizer)


def task_of(scheme: Scheme) -> Task:
    """Returns the tiny task with a scheme's precision and optimizer."""
    return tiny_task(scheme.train.precision, scheme.train.optimizer)


def examples_of(scheme: Scheme) -> int:
    """Returns a number of examples that divides among a scheme's members."""
    members = int(np.prod([axis.size for axis in scheme.mesh], dtype=int))
    return 16 if 16 % members == 0 else 2 * members


def tiny_batch(step: int, examples: int = 16) -> dict[str, np.ndarray]:
    """Returns the batch of a step: a function of the step alone."""
    x = np.random.default_rng(step).standard_normal((examples, 6), np.float32)
    y = np.stack([x[:, 0] * x[:, 1], np.sin(x[:, 2]), x[:, 3:].sum(axis=1)], axis=1)
    return {"x": x, "y": y}


def optax_of(call: Call) -> optax.GradientTransformation:
    """Returns the optax optimizer that a call of the tables here means."""
    table = {"sgd": optax.sgd, "adam": optax.adam, "adamw": optax.adamw}
    return table[call.name](**dict(call.arguments))


def _dense(key: jax.Array, inputs: int, outputs: int, dtype: Any) -> Any:
    w = jax.random.normal(key, (inputs, outputs), dtype) / np.sqrt(inputs).astype(dtype)
    return {"w": w, "b": jnp.zeros(outputs, dtype)}


def _squared_errors(params: Any, batch: Any) -> jax.Array:
    hidden, out = params["hidden"], params["out"]
    x, y = (batch[name].astype(hidden["w"].dtype) for name in ("x", "y"))
    h = jnp.tanh(x @ hidden["w"] + hidden["b"])
    return (h @ out["w"] + out["b"] - y) ** 2


def _wide_errors(params: Any, batch: Any) -> jax.Array:
    embed, conv, out = params["embed"], params["conv"], params["out"]
    x, y = (batch[name].astype(conv["w"].dtype) for name in ("x", "y"))
    places = jnp.tanh(x[:, :, None] * embed["w"][0] + embed["b"])
    seen = jnp.stack([places[:, k : k + 4] for k in range(3)], axis=2)
    h = jnp.tanh(jnp.einsum("bpki,kio->bpo", seen, conv["w"]) + conv["b"])
    return (h.mean(axis=1) @ out["w"] + out["b"] - y) ** 2
