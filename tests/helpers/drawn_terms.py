"""Puts plugins' terms, outer optimizers and bits by token into drawn schemes.

A term replaces one of a legal scheme, and stays if the checker accepts the result. What
only a trace can refuse is avoided here. A test needs the fixture `plugins` to draw.
"""

import random
import runpy
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import diamond
from diamond.dsl.emit import emit_scheme, parse_term
from diamond.dsl.legality.rules import iter_findings
from diamond.dsl.vocabulary import (
    Call,
    Local,
    Mlp,
    Pipeline,
    Rotated,
    Scheduled,
    Scheme,
    Zero,
    list_phases,
)
from tests.helpers.cut_bits import draw_cut_bits
from tests.helpers.own_rules import PACKAGE, register_rules
from tests.helpers.schemes import (
    can_host_stages,
    choose_batch_size,
    draw_with,
    list_features,
)

OUTER_OPTIMIZERS = (
    "adam(lr = 0.01, eps = 0.001)",
    "adamw(lr = cosine(peak = 0.01), eps = 0.001, weight_decay = 0.5)",
    "sgd(lr = 0.7, momentum = 0.5)",
    "fedadam(lr = 0.01)",
)
ELEMENTWISE_RULES = (
    "own_diloco(every = 2)",
    "eager(every = 1, delay = 1)",
    "noloco(every = 3)",
    "cocod(every = 2, delay = 1)",
)
WHOLE_MODEL_RULES = ("sparta(density = 0.3)", "votes(every = 4)", "votes(delay = 1)")
# The kinds of terms, each with the features beside which the engines are compared.
PARTNERS = {
    "codec": ("rows", "population", "by_loss", "offload = parameters", "experts"),
    "zero_codec": ("offload = optimizer", "by_rate", "base"),
    "stage_codec": ("pipeline", "bottleneck", "experts"),
    "bits": ("pipeline", "gated = true", "base", "sources"),
    "rule": ("rows", "offload = optimizer", "population", "pipeline", "experts"),
    "outer": ("rows", "population", "by_loss", "by_rate", "rotated", "base"),
    "moments": ("offload = optimizer", "population", "remat = products"),
    "optimizer": ("offload = optimizer", "population", "offload = parameters"),
    "task": ("population", "by_loss"),
    "adapter": ("pipeline", "offload = parameters"),
}
TERM_DRAWS = tuple((kind, x) for kind, features in PARTNERS.items() for x in features)
HOSTED_TERM_DRAWS = (
    ("stage_codec", "base"),
    ("bits", "base"),
    ("rule", "gated = true"),
    ("outer", "experts"),
)


@pytest.fixture
def plugins(own_words):
    register_plugins()


def register_plugins() -> None:
    """Adds the example package's terms and those of the tests to the language."""
    register_rules()
    runpy.run_path(str(PACKAGE / "codecs.py"))

    @diamond.model
    def two_layers(width: int, *, rngs):
        # Two or three devices each get more than a codec's block of this kernel.
        hidden = nnx.Linear(6, width, param_dtype=float, rngs=rngs)
        head = nnx.Linear(width, 3, param_dtype=float, rngs=rngs)
        return nnx.Sequential(hidden, jnp.tanh, head)

    @diamond.data
    def waves(batch: int):
        x = np.random.default_rng(0).normal(size=(211, 6))
        return diamond.dataset({"x": x, "y": np.sin(x[:, :3])}, batch=batch)

    @diamond.loss
    def log_cosh(model, batch):
        return jnp.log(jnp.cosh(model(batch["x"]) - batch["y"])).mean()


def draw_term_with(
    kind: str, feature: str, seed: int = 0, *, is_hosted: bool = False
) -> Scheme:
    """Draws a legal scheme with a feature and a kind of term, and perhaps others."""
    rng = random.Random(f"{kind} {feature}")
    for _ in range(100):
        scheme = draw_with(feature, seed + rng.randrange(10**6), is_hosted=is_hosted)
        others = [each for each in KINDS if each != kind and rng.random() < 0.3]
        adders = KINDS | ({"codec": _add_aligned_codec} if is_hosted else {})
        scheme = add_terms(rng, scheme, others, adders)
        changed = add_terms(rng, scheme, [kind])
        if (
            changed != scheme
            and feature in list_features(changed)
            and (not is_hosted or (can_host_stages(changed) and _is_aligned(changed)))
        ):
            return changed
    raise AssertionError(f"no legal scheme has both {kind} and {feature}")


def add_terms(
    rng: random.Random, scheme: Scheme, kinds: Iterable[str], adders: Any = None
) -> Scheme:
    """Gives a scheme a term of each kind for which a few tries find a legal place."""
    for kind in kinds:
        for _ in range(5):
            changed = (adders or KINDS)[kind](rng, scheme)
            if changed != scheme and _is_legal(changed):
                scheme = changed
                break
    return scheme


def _is_legal(scheme: Scheme) -> bool:
    return not any(finding.severity == "error" for finding in iter_findings(scheme))


def _is_aligned(scheme: Scheme) -> bool:
    """Returns whether the replicas' codecs round alike on hosts and on the mesh.

    A hosted stage encodes its own tensors, and the mesh those of all stages together.
    They agree only if no block of eight values spans two layers.
    """
    codecs = (x.value for y in scheme.replicas for x in list_phases(y.compression))
    return scheme.model.width % 8 == 0 or not any(hasattr(x, "block") for x in codecs)


def _draw_codec(rng: random.Random, scheme: Scheme, family: str) -> Any:
    texts = ["largest(keep = 3, block = 7)", "own_int8(block = 5)"]
    if scheme.train.offload != "parameters":  # That refuses a codec which uses its key.
        texts.append("natural(block = 11)")
    return parse_term(family, rng.choice(texts))


def _replace_last_phase(
    rng: random.Random, scheme: Scheme, setting: str, change: Any
) -> Scheme:
    """Applies `change` to the last term of a setting, on one of the replicas' axes."""
    if not scheme.replicas:
        return scheme
    chosen = rng.choice(scheme.replicas)
    old = getattr(chosen, setting)
    new = change(list_phases(old)[-1].value)
    # A transformer's few steps would end before a later phase begins.
    if isinstance(old, Scheduled) and list_phases(old)[-1].start < scheme.train.steps:
        new = Scheduled((*old.phases[:-1], (new, None)))
    changed = replace(chosen, **{setting: new})
    replicas = tuple(changed if x is chosen else x for x in scheme.replicas)
    return replace(scheme, replicas=replicas)


def _replace_local(rng: random.Random, scheme: Scheme, **settings: Any) -> Scheme:
    def change(rule: Any) -> Local:
        return replace(rule if isinstance(rule, Local) else Local(every=2), **settings)

    return _replace_last_phase(rng, scheme, "consistency", change)


def _replace_strategy(scheme: Scheme, kind: type, change: Any) -> Scheme:
    clauses = (
        replace(x, strategy=change(x.strategy)) if isinstance(x.strategy, kind) else x
        for x in scheme.parallelism
    )
    return replace(scheme, parallelism=tuple(clauses))


def _add_codec(rng: random.Random, scheme: Scheme) -> Scheme:
    codec = replace(
        _draw_codec(rng, scheme, "compression"), feedback=rng.random() < 0.7
    )
    return _replace_last_phase(rng, scheme, "compression", lambda _: codec)


def _add_aligned_codec(rng: random.Random, scheme: Scheme) -> Scheme:
    """Adds a codec with blocks of eight and no random numbers, for `_is_aligned`."""
    text = rng.choice(("largest(keep = 3, block = 8)", "own_int8(block = 8)"))
    codec = replace(parse_term("compression", text), feedback=rng.random() < 0.7)
    return _replace_last_phase(rng, scheme, "compression", lambda _: codec)


def _add_zero_codec(rng: random.Random, scheme: Scheme) -> Scheme:
    codec = _draw_codec(rng, scheme, "compression")
    return _replace_strategy(scheme, Zero, lambda x: replace(x, compression=codec))


def _add_stage_codec(rng: random.Random, scheme: Scheme) -> Scheme:
    codec = _draw_codec(rng, scheme, "pipeline_compression")
    return _replace_strategy(scheme, Pipeline, lambda x: replace(x, compression=codec))


def _add_bits(rng: random.Random, scheme: Scheme) -> Scheme:
    def change(pipeline: Pipeline) -> Pipeline:
        [num_stages] = [axis.size for axis in scheme.mesh if axis.name == "stage"]
        rotated = replace(pipeline, compression=Rotated(bits=rng.randint(2, 8)))
        drawn = draw_cut_bits(rotated, num_stages)
        return drawn if drawn.compression.gradient_bits else pipeline

    return _replace_strategy(scheme, Pipeline, change)


def _add_rule(rng: random.Random, scheme: Scheme) -> Scheme:
    texts = list(ELEMENTWISE_RULES)
    if all(clause.axis == "member" for clause in scheme.parallelism):
        texts += WHOLE_MODEL_RULES
    # These settings refuse a rule that corrects the gradients.
    obstacles = ("parameter_server", "onebit", "rows", "clip")
    text = emit_scheme(scheme)
    if not any(word in text for word in obstacles):
        texts += ["variates(lr = 5)"] * 2
    rule = parse_term("consistency", rng.choice(texts))
    return _replace_last_phase(rng, scheme, "consistency", lambda _: rule)


def _add_outer(rng: random.Random, scheme: Scheme) -> Scheme:
    text = f"local(every = 1, outer = {rng.choice(OUTER_OPTIMIZERS)})"
    return _replace_local(rng, scheme, outer=parse_term("consistency", text).outer)


def _add_moments(rng: random.Random, scheme: Scheme) -> Scheme:
    if "adam" not in scheme.train.optimizer.name:
        return scheme
    return _replace_local(
        rng,
        scheme,
        first_moment_every=rng.choice((2, 4)),
        second_moment_every=rng.choice((None, 4, 12)),
    )


def _add_optimizer(rng: random.Random, scheme: Scheme) -> Scheme:
    rate = scheme.train.optimizer.arguments[0]
    optimizer = Call("fedadam", (rate, ("b1", rng.choice((0.5, 0.8)))))
    return replace(scheme, train=replace(scheme.train, optimizer=optimizer))


def _add_task(rng: random.Random, scheme: Scheme) -> Scheme:
    if not isinstance(scheme.model, Mlp):
        return scheme
    return replace(
        scheme,
        model=diamond.Two_layers(width=rng.choice((6, 7))),
        data=diamond.Waves(batch=choose_batch_size(scheme)),
        train=replace(scheme.train, loss=diamond.Log_cosh()),
    )


def _add_adapter(rng: random.Random, scheme: Scheme) -> Scheme:
    if scheme.train.adapt is None:
        return scheme
    adapt = replace(
        scheme.train.adapt, tokens=(0, 7, 17), dropout=rng.choice((0.0, 0.2))
    )
    return replace(scheme, train=replace(scheme.train, adapt=adapt))


KINDS = {
    "codec": _add_codec,
    "zero_codec": _add_zero_codec,
    "stage_codec": _add_stage_codec,
    "bits": _add_bits,
    "rule": _add_rule,
    "outer": _add_outer,
    "moments": _add_moments,
    "optimizer": _add_optimizer,
    "task": _add_task,
    "adapter": _add_adapter,
}
