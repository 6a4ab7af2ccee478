"""The strategies draw what the checker accepts, and all of it."""

import itertools
import random
import re

import hypothesis
import numpy as np
import pytest
from hypothesis import HealthCheck, Phase, find, given, settings

from diamond.dsl.emit import emit_scheme
from diamond.dsl.legality import check_legality
from diamond.dsl.vocabulary import (
    FAMILIES,
    Local,
    Nesterov,
    Pipeline,
    Scheduled,
    Synchronous,
    list_phases,
)
from tests.dsl import drawn as language
from tests.dsl.own_terms import own_terms as own_terms
from tests.helpers.drawn_terms import TERM_DRAWS, draw_term_with
from tests.helpers.drawn_terms import plugins as plugins
from tests.helpers.schemes import (
    FEATURES,
    GENERAL_FEATURES,
    GENERAL_SEEDS,
    HOSTED_FEATURES,
    RARE_DRAWS,
    TRANSFORMER_FEATURES,
    TRANSFORMER_SEEDS,
    catalogue,
    draw_with,
    list_features,
    schemes,
    tiny_batch,
    tiny_task,
)


def errors(scheme):
    return [f.message for f in check_legality(scheme) if f.severity == "error"]


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(scheme=schemes())
def test_drawn_schemes_are_legal(scheme):
    assert errors(scheme) == []
    assert np.prod([axis.size for axis in scheme.mesh]) in (1, 2, 4, 8)


def test_the_catalogue_is_legal_and_its_names_differ():
    assert [errors(scheme) for scheme in catalogue()] == [[]] * len(catalogue())
    assert len({scheme.name for scheme in catalogue()}) == len(catalogue())


def rules(scheme):
    return [[p.value for p in list_phases(r.consistency)] for r in scheme.replicas]


def test_every_kind_of_scheme_can_be_drawn():
    kinds = (
        lambda s: len(s.mesh) == 3 and all(axis.size == 2 for axis in s.mesh),
        lambda s: sum(isinstance(axis[-1], Local) for axis in rules(s)) == 3,
        lambda s: (
            any(isinstance(axis[0], Synchronous) for axis in rules(s))
            and any(
                isinstance(getattr(axis[-1], "outer", None), Nesterov)
                for axis in rules(s)
            )
        ),
        lambda s: any(isinstance(r.compression, Scheduled) for r in s.replicas),
        lambda s: any(len(axis) == 3 for axis in rules(s)),
    )
    first = settings(max_examples=2000, database=None, phases=[Phase.generate])
    for kind in kinds:
        # The same search each time: others take up to twenty times as long.
        find(schemes(), kind, settings=first, random=random.Random(2))


def list_uneven_counts(scheme):
    """Names the counts of a transformer's scheme that are no powers of two."""
    counts = {axis.name: axis.size for axis in scheme.mesh}
    counts |= {"layers": scheme.model.layers, "width": scheme.model.width}
    counts["accumulate"] = scheme.train.accumulate
    for clause in scheme.parallelism:
        if isinstance(clause.strategy, Pipeline):
            counts["microbatches"] = clause.strategy.microbatches
    return {name for name, count in counts.items() if count.bit_count() > 1}


@pytest.mark.slow
def test_the_compared_draws_have_each_feature_and_pairs_of_them():
    draws = (
        *itertools.product(GENERAL_FEATURES, range(GENERAL_SEEDS)),
        *itertools.product(TRANSFORMER_FEATURES, range(TRANSFORMER_SEEDS)),
        *RARE_DRAWS,
    )
    hosted = itertools.product(HOSTED_FEATURES, range(TRANSFORMER_SEEDS))
    drawn = [draw_with(name, seed) for name, seed in draws]
    drawn += [draw_with(name, seed, is_hosted=True) for name, seed in hosted]
    assert [errors(scheme) for scheme in drawn] == [[]] * len(drawn)
    assert len(set(drawn)) > 0.9 * len(drawn)
    meeting = ("rotated", "bottleneck", "sources", "remat = products", "experts")
    meeting += ("offload = optimizer", "gated = true", "base")
    for pair in itertools.combinations(meeting, 2):
        assert any(list_features(scheme) >= {*pair} for scheme in drawn), pair
    counts = {"site", "stage", "chip", "layers", "width", "accumulate", "microbatches"}
    for feature in ("gated = true", "base"):
        uneven = (list_uneven_counts(x) for x in drawn if feature in list_features(x))
        assert set().union(*uneven) >= counts, feature
    strategies = [each.strategy for scheme in drawn for each in scheme.parallelism]
    codecs = {type(x.compression) for x in strategies if isinstance(x, Pipeline)}
    assert codecs == {row.term for row in FAMILIES["pipeline_compression"]}
    texts = [emit_scheme(scheme) for scheme in drawn]
    for words in (
        *((feature,) for feature in FEATURES),
        *((f"base = {name}",) for name in ("nf4", "int8", "fp8", "mxfp4", "bf16")),
        ("gated = true", "muon"),
        ("gradient_bits",),
        ("rows(store = host",),
        ("offload = parameters", "zero"),
        ("offload = optimizer", "by_loss"),
        ("population", "by_rate"),
        ("population", "offload"),
        ("population", "compression"),
        ("sources", "separator", "pipeline"),
        ("interleaved", "layers = 3"),
    ):
        assert any(all(x in " ".join(t.split()) for x in words) for t in texts), words


def assert_often_drawn(drawn, patterns):
    """Asserts that each pattern is in the text of at least two of the schemes."""
    texts = [" ".join(emit_scheme(scheme).split()) for scheme in drawn]
    counts = {x: sum(bool(re.search(x, text)) for text in texts) for x in patterns}
    print(f"of {len(texts)} schemes: {counts}")
    assert min(counts.values()) >= 2


@pytest.mark.slow
@pytest.mark.usefixtures("plugins")
def test_the_compared_draws_have_plugins_outer_optimizers_and_bits_by_token():
    codec = "(largest|natural|own_int8)"
    patterns = (
        f"replicas over .*{codec}",
        rf"zero\([^)]*{codec}",
        rf"pipeline\([^)]*{codec}",
        "own_diloco|eager|noloco|cocod|sparta|votes|variates",
        "optimizer = fedadam",
        "two_layers .* waves .* log_cosh",
        "outer = (adam|sgd)",
        "outer = fedadam",
        "moment_every",
        r"gradient_bits = \[",
        "predict = true",
        r"lora\([^)]*tokens",
    )
    assert_often_drawn(itertools.starmap(draw_term_with, TERM_DRAWS), patterns)


@pytest.mark.slow
@pytest.mark.usefixtures("own_terms")
def test_the_languages_draws_have_plugins_outer_optimizers_and_bits_by_token():
    drawn = []

    @hypothesis.seed(0)
    @settings(max_examples=200, database=None, suppress_health_check=list(HealthCheck))
    @given(language.schemes())
    def collect(scheme):
        drawn.append(scheme)

    collect()
    patterns = (
        "own_model .* own_data .* own_loss",
        "optimizer = own_optimizer",
        "_codec",
        "_rule",
        "outer = (adamw|lion|own_optimizer)",
        "gradient_bits",
        "predict = ",
    )
    assert_often_drawn(drawn, patterns)


def test_one_draw_has_several_features_of_a_transformer():
    scheme = draw_with("gated = true", 4)
    features = {"base", "bottleneck", "experts", "gated = true", "remat = products"}
    assert scheme.train.adapt.base == "nf4"
    assert list_uneven_counts(scheme) == {"accumulate", "chip", "width"}
    assert list_features(scheme) == features
    text = " ".join(emit_scheme(scheme).split())
    assert all(words in text for words in features)


def test_a_draw_is_a_function_of_its_feature_and_seed():
    first, again, other = (draw_with("population", seed) for seed in (0, 0, 1))
    assert first == again != other
    assert "population" in list_features(first)


def test_a_batch_is_a_function_of_its_step():
    for name, value in tiny_batch(3).items():
        np.testing.assert_array_equal(value, tiny_batch(3)[name])
        assert (value != tiny_batch(4)[name]).any()


def test_the_task_is_made_once():
    assert tiny_task("fp32") is tiny_task("fp32")
