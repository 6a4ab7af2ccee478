"""Strategies that draw terms and schemes from the vocabulary's own declarations.

That includes plugins' terms, so a test that draws needs the fixture `own_terms`.
"""

import dataclasses
import functools
from typing import Any

from hypothesis import assume
from hypothesis import strategies as st

from diamond.dsl.legality import check_legality
from diamond.dsl.vocabulary import (
    FAMILIES,
    AllReduce,
    Axis,
    Call,
    ConvNet,
    Digits,
    Expert,
    Link,
    Local,
    Mlp,
    Parallel,
    Pipeline,
    Replicas,
    ResNet,
    Rotated,
    Scheduled,
    Scheme,
    Sequence,
    Synchronous,
    TermEntry,
    Text,
    Train,
    Transformer,
    Zero,
)
from diamond.dsl.vocabulary.base.arguments import Field, list_fields
from diamond.dsl.vocabulary.base.constraints import find_name_violation
from diamond.dsl.vocabulary.optax.signatures import OPTIMIZERS
from diamond.dsl.vocabulary.plugins import PluginRule, PluginTerm

KEYWORDS = ("over", "for", "then", "scheme", "steps", "true", "auto", "mesh")
NAMES = st.one_of(
    st.from_regex(r"[A-Za-z_][A-Za-z0-9_]{0,8}", fullmatch=True),
    st.sampled_from(KEYWORDS),
)
TEXTS = st.text(st.characters(codec="ascii", categories=["L", "N", "P"]), max_size=9)
RATES = st.floats(1e-9, 1.0) | st.builds(
    lambda value: Call("constant_schedule", (("value", value),)), st.floats(1e-9, 1.0)
)


def values(field: Field) -> st.SearchStrategy[Any]:
    """Draws a value that an argument of the language takes."""
    spec = field.spec
    if spec.family and not spec.choices:
        one = members(spec.family)
        return one if field.item_field is None else st.lists(one, max_size=3).map(tuple)
    if spec.choices:
        one, is_scalar = st.sampled_from(spec.choices), str in field.scalar_types
        return one if is_scalar else st.lists(one, max_size=3).map(tuple)
    if field.item_field is not None:
        sizes = (0, 3) if spec.length is None else (spec.length, spec.length)
        items = values(field.item_field)
        lists = st.lists(items, min_size=sizes[0], max_size=sizes[1]).map(tuple)
        takes_one = field.item_field.hint in field.scalar_types
        return lists | items if takes_one else lists
    if bool in field.scalar_types:
        return st.booleans()
    if spec.is_identifier:
        # As an argument's value, `true` or `false` is a boolean and not a name.
        names = NAMES.filter(lambda name: name not in ("true", "false"))
        return names.filter(lambda name: find_name_violation(name) is None)
    if str in field.scalar_types:
        return TEXTS.map(lambda text: text.replace('"', ""))
    if spec.allowed_numbers:
        return st.sampled_from(spec.allowed_numbers)
    low, high = spec.minimum, spec.maximum
    if spec.multiple_of is not None:
        return st.integers(1, 2**20).map(lambda times: times * spec.multiple_of)
    if float in field.scalar_types:
        above = spec.exclusive_minimum is not None
        low = spec.exclusive_minimum if above else low
        below = spec.exclusive_maximum is not None
        high = spec.exclusive_maximum if below else high
        return st.floats(
            low,
            high,
            exclude_min=above,
            exclude_max=below,
            allow_nan=False,
            allow_infinity=False,
        )
    return st.integers(int(low or 0), 2**40 if high is None else int(high))


# Hypothesis validates each new strategy, which takes longer than drawing from it.
@functools.cache
def members(family: str) -> st.SearchStrategy[Any]:
    """Draws a member of a family that is built."""
    built = st.just(family).flatmap(lambda name: _terms_of(FAMILIES[name]))
    return built | optimizers() if family == "outer" else built


# The rows are looked up at each draw, since every test registers its own plugins.
@functools.cache
def _terms_of(rows: tuple[TermEntry, ...]) -> st.SearchStrategy[Any]:
    return st.sampled_from(rows).flatmap(terms)


def _list_plugins(family: str) -> tuple[TermEntry, ...]:
    return tuple(row for row in FAMILIES[family] if issubclass(row.term, PluginTerm))


@st.composite
def optimizers(draw: st.DrawFn) -> Call:
    """Draws a call of an optimizer that has a rate and a weight decay."""
    names = ["adamw", "lion", *(row.name for row in OPTIMIZERS if row.function)]
    arguments = (("lr", draw(RATES)), ("weight_decay", draw(st.floats(0.0, 1.0))))
    return Call(draw(st.sampled_from(names)), arguments)


@functools.cache
def terms(row: TermEntry) -> st.SearchStrategy[Any]:
    """Draws the term of a row with arguments of its own."""
    return st.builds(row.term, **{f.name: values(f) for f in list_fields(row.term)})


@st.composite
def schedules(draw: st.DrawFn, items: st.SearchStrategy[Any]) -> Any:
    """Draws a value, or a schedule of values."""
    lengths = draw(st.lists(st.integers(1, 50), max_size=3))
    phases = [(draw(items), length) for length in (*lengths, None)]
    return Scheduled(tuple(phases)) if lengths else phases[0][0]


@st.composite
def rules(draw: st.DrawFn) -> Any:
    """Draws a consistency, whose phases end with a meeting where they have any."""
    phases: list[tuple[Any, int | None]] = []
    for _ in range(draw(st.integers(1, 3))):
        rule = draw(streams() | members("consistency"))
        if isinstance(rule, PluginRule):
            rule = dataclasses.replace(rule, delay=min(rule.delay, rule.every))
        every = getattr(rule, "every", 1)
        phases.append((rule, every * draw(st.integers(1, 9))))
    phases[-1] = (phases[-1][0], None)
    return Scheduled(tuple(phases)) if len(phases) > 1 else phases[0][0]


@st.composite
def streams(draw: st.DrawFn) -> Local:
    """Draws a `local` whose arguments fit each other."""
    fragments, turn = draw(st.integers(1, 4)), draw(st.integers(1, 9))
    return Local(
        every=fragments * turn,
        outer=draw(members("outer")),
        fragments=draw(st.just(fragments)),
        delay=draw(st.integers(0, turn if fragments > 1 else turn - 1)),
        merge=draw(st.just(0.0) | st.floats(0.0, 1.0)),
    )


@st.composite
def copies(draw: st.DrawFn, name: str) -> Replicas:
    """Draws replicas over an axis, legal or not."""
    plain = st.just(AllReduce())
    return Replicas(
        name,
        centralization=draw(plain | schedules(plain | members("centralization"))),
        consistency=draw(st.just(Synchronous()) | rules()),
        compression=draw(schedules(members("compression"))),
    )


def is_legal(scheme: Scheme) -> bool:
    return all(found.severity != "error" for found in check_legality(scheme))


@functools.cache
def trains(*, blocks: bool) -> st.SearchStrategy[Train]:
    """Draws a `train` block, for a model with blocks or without."""
    fields = {f.name: values(f) for f in list_fields(Train) if not f.spec.family}
    del fields["tolerance"]  # Only models that learn by sums have one.
    fields["accumulate"] = st.sampled_from((1, 3))
    fields["pretrained"] = st.none() | st.just("weights.safetensors")
    if not blocks:
        fields["remat"] = fields["products"] = st.just("none")
        fields["offload"] = st.sampled_from(("none", "optimizer"))
    return st.builds(Train, optimizer=optimizers(), **fields)


@st.composite
def schemes(draw: st.DrawFn) -> Scheme:
    """Draws a legal scheme; an axis that makes it illegal becomes a plain one."""
    names = draw(st.lists(NAMES, unique=True, max_size=3))
    axes = [Axis(name, draw(st.integers(1, 4))) for name in names]
    links = [draw(_links(name)) for name in names if draw(st.booleans())]
    model, data = draw(st.sampled_from(PAIRS))
    scheme = Scheme(
        draw(NAMES),
        model=model,
        data=data,
        train=draw(trains(blocks=isinstance(model, Transformer))),
        mesh=tuple(axes),
        hardware=tuple(links),
        replicas=tuple(Replicas(name) for name in names),
    )
    assume(is_legal(scheme))  # Settings of `train` may exclude each other.
    for place, name in enumerate(names):
        laid = list(scheme.replicas)
        laid[place] = draw(copies(name))
        changed = dataclasses.replace(scheme, replicas=tuple(laid))
        scheme = changed if is_legal(changed) else scheme
    for change in (_with_pipeline, _with_zero, _with_algorithms, _with_own_task):
        if draw(st.booleans()):
            changed = draw(change(scheme))
            scheme = changed if is_legal(changed) else scheme
    shuffled = draw(st.permutations(scheme.replicas))
    return dataclasses.replace(scheme, replicas=tuple(shuffled))


@st.composite
def _with_pipeline(draw: st.DrawFn, scheme: Scheme) -> Scheme:
    """Gives a scheme a transformer in stages, often with bits for each cut."""
    axis = Axis("pipeline_stage", draw(st.integers(2, 4)))

    def by_cut(bits: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
        return bits | st.tuples(*[bits] * (axis.size - 1))

    rotated = st.builds(
        Rotated,
        bits=by_cut(st.integers(2, 8)),
        gradient_bits=by_cut(st.floats(0.1, 8.0)),
        predict=st.none() | st.booleans(),
    )
    codec = draw(rotated | members("pipeline_compression"))
    pipeline = Pipeline(microbatches=3, compression=codec)
    return dataclasses.replace(
        scheme,
        model=Transformer(layers=12, width=12, heads=2),
        data=Text(batch=5184),
        mesh=(*scheme.mesh, axis),
        parallelism=(Parallel(pipeline, axis.name),),
    )


@st.composite
def _with_zero(draw: st.DrawFn, scheme: Scheme) -> Scheme:
    """Gives a scheme a `zero` over two axes, often with a shared one, in any order."""
    axes = Axis("zero_node", draw(st.integers(1, 3))), Axis("zero_chip", 2)
    zero = Zero(stage=draw(st.integers(1, 3)))
    clauses = [*scheme.parallelism, *(Parallel(zero, axis.name) for axis in axes)]
    if partner := draw(st.sampled_from((None, Sequence(), Expert(experts=4)))):
        clauses.append(Parallel(partner, "zero_chip"))
    return dataclasses.replace(
        scheme,
        model=Transformer(layers=12, width=12, heads=2),
        data=Text(batch=6 * 5184),
        mesh=(*scheme.mesh, *axes),
        parallelism=tuple(draw(st.permutations(clauses))),
    )


@st.composite
def _with_algorithms(draw: st.DrawFn, scheme: Scheme) -> Scheme:
    """Gives the outermost replicas plugins' terms or an outer optimizer.

    `copies` draws these too, but seldom in a legal combination.
    """
    if not scheme.replicas:
        return scheme
    if draw(st.booleans()):
        rule = draw(_terms_of(_list_plugins("consistency")))
        rule = dataclasses.replace(rule, delay=min(rule.delay, rule.every))
    else:
        rule = dataclasses.replace(draw(streams()), outer=draw(optimizers()))
    codec = draw(_terms_of(_list_plugins("compression")) | members("compression"))
    first, *others = scheme.replicas
    first = dataclasses.replace(first, consistency=rule, compression=codec)
    return dataclasses.replace(scheme, replicas=(first, *others))


@st.composite
def _with_own_task(draw: st.DrawFn, scheme: Scheme) -> Scheme:
    loss = draw(_terms_of(_list_plugins("loss")))
    return dataclasses.replace(
        scheme,
        model=draw(_terms_of(_list_plugins("model"))),
        data=draw(_terms_of(_list_plugins("data"))),
        train=dataclasses.replace(scheme.train, loss=loss),
    )


PAIRS = (
    (None, None),
    (Mlp(width=3), Digits(batch=5184, held_out=0.3)),
    (ConvNet(stages=3), Digits(batch=5184)),
    (ResNet(blocks=1), Digits(batch=5184)),
    (
        Transformer(width=12, heads=2, expansion=8 / 3),
        Text(batch=5184, files="a/*.txt"),
    ),
)


def _links(name: str) -> st.SearchStrategy[Link]:
    bandwidths = st.floats(1.0, 1e13) | st.sampled_from((1e9, 4e11, 2.5e9))
    return st.builds(Link, st.just(name), bandwidths, st.floats(0.0, 10.0))
