"""The strategies draw what the checker accepts, and all of it."""

import itertools
import random

import numpy as np
import pytest
from hypothesis import Phase, find, given, settings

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
from tests.helpers.schemes import (
    DRAWS,
    FEATURES,
    HOSTED_DRAWS,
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
    drawn = [draw_with(name, seed) for name, seed in DRAWS]
    drawn += [draw_with(name, seed, is_hosted=True) for name, seed in HOSTED_DRAWS]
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
    ):
        assert any(all(x in " ".join(t.split()) for x in words) for t in texts), words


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
