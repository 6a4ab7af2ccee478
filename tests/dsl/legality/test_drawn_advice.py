"""Whoever does what an error advises gets rid of it, and meets no new one.

There are two exceptions. Another mesh or number of microbatches changes what must
divide the batch, so an advice may bring D044 or D104, whose own advice brings nothing.
And where an axis has two roles (D041), the advice leaves the size and the place of a
new axis to the reader, so any error may follow. Still, further advice must always end
in an accepted scheme.
"""

import re
from dataclasses import replace
from random import Random

import pytest

from diamond.dsl import vocabulary as v
from diamond.dsl.legality import check_legality
from diamond.dsl.legality.rules import count_errors
from diamond.dsl.load import load_stored
from diamond.runtime.failures import describe_savings
from tests.dsl.legality.drawn_layouts import draw_scheme
from tests.dsl.legality.following import follow, set_in

BATCH_CODES = {"D044", "D104"}
MAX_STEPS = 40


def list_errors(scheme):
    return [x for x in check_legality(scheme) if x.severity == "error"]


def check_advice(scheme):
    """Follows every alternative of every error for one step."""
    before = count_errors(scheme)
    for error in list_errors(scheme):
        allowed = set() if error.code in BATCH_CODES else BATCH_CODES
        for words, changed in follow(scheme, error):
            story = f"{scheme}\n{error.code} {error.message}\nfollowed: {words}"
            after, key = count_errors(changed), error.key
            assert changed != scheme, story
            assert after[key] < before[key], story
            brought = {code for code, _ in after - before}
            assert brought <= allowed or error.code == "D041", story


def mend(scheme, rng):
    """Follows any advice of any error, until the scheme is accepted."""
    seen = set()
    while errors := list_errors(scheme):
        assert scheme not in seen, f"the advice leads back to\n{scheme}"
        seen.add(scheme)
        assert len(seen) <= MAX_STEPS, f"the advice has no end:\n{scheme}"
        _, scheme = rng.choice(list(follow(scheme, rng.choice(errors))))
    return scheme


def follow_saving(scheme, words):
    """Returns the schemes that the words may mean."""
    zeros = [x for x in scheme.parallelism if isinstance(x.strategy, v.Zero)]
    if match := re.fullmatch(r"`(accumulate|offload|remat) = (\w+)`", words):
        value = int(match[2]) if match[2].isdigit() else match[2]
        return [set_in(scheme, "train", match[1], value)]
    if match := re.fullmatch(r"`zero` (also )?over `(\w+)`", words):
        assert bool(match[1]) == bool(zeros)
        added = v.Parallel(zeros[0].strategy if zeros else v.Zero(), match[2])
        replicas = [x for x in scheme.replicas if x.axis != match[2]]
        clauses = (*scheme.parallelism, added)
        return [replace(scheme, replicas=replicas, parallelism=clauses)]
    if words == "`zero(stage = 3)`":
        return [set_in(scheme, "zero", "stage", 3)]
    if words == "`zero` over more devices":
        assert not zeros
        clauses = (*scheme.parallelism, v.Parallel(v.Zero(), "e"))
        return [
            replace(scheme, mesh=(*scheme.mesh, v.Axis("e", 2)), parallelism=clauses)
        ]
    kind = {"more stages": v.Pipeline, "more devices for `zero`": v.Zero}[words]
    names = [x.axis for x in scheme.parallelism if isinstance(x.strategy, kind)]
    axes = [axis for axis in scheme.mesh if axis.name in names]
    sizes = [(x.name, size) for x in axes for size in (x.size + 1, 2 * x.size)]
    return [set_in(scheme, "mesh", name, size) for name, size in sizes]


def check_savings(scheme):
    advice = describe_savings(scheme, is_stage=False).removeprefix("use ")
    for words in filter(None, re.split(", (?:or )?", advice)):
        results = follow_saving(scheme, words)
        assert any(x != scheme and not count_errors(x) for x in results), (
            scheme,
            words,
        )


@pytest.mark.sweep(count=500, fixed=(10, 11, 16, 22))
def test_the_advice_for_a_drawn_scheme_ends_in_an_accepted_one(seed):
    rng = Random(seed)
    scheme = draw_scheme(rng)
    check_advice(scheme)
    check_savings(mend(scheme, rng))


TEXT = "model transformer { layers = 12; %s }; data text { batch = 32 }\n"


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        # No number of microbatches is both a multiple of 3 and a divisor of 32.
        (
            TEXT % "" + "mesh { a = 3 }; parallelism { pipeline(schedule = interleaved,"
            " chunks = 2, microbatches = 6) over a }",
            "write `batch = 30` in `data`",
        ),
        # A second `zero` would have another stage than the first.
        (
            "model convnet { }; mesh { a = 2; b = 2 }\n"
            "parallelism { zero(stage = 1) over a; tensor over b }",
            "give `b` to `zero` alone, as in `zero(stage = 1) over a, b`; or drop the "
            "axis `b`",
        ),
        # `zero` would refuse this optimizer.
        (
            "mesh { a = 2; b = 2 }; train { optimizer = lamb(lr = 0.1)\n"
            "offload = optimizer }; replicas over a { }",
            "add `replicas over b { }`, or drop the axis `b`",
        ),
        # These rows refuse `offload = optimizer` as well.
        (
            "mesh { a = 2 }; parallelism { rows over a }\n"
            "train { optimizer = adagrad(lr = 0.1); offload = parameters }",
            "remove `offload` from `train`",
        ),
    ],
    ids=["microbatches", "zero", "optimizer", "offload"],
)
def test_only_the_fixes_that_are_accepted_are_advised(text, advice):
    scheme = load_stored(text)
    assert list_errors(scheme)[0].help == advice
    check_advice(scheme)


def test_a_pretrained_model_is_not_advised_to_change_its_heads():
    text = (
        TEXT % "heads = 6; width = 96" + "mesh { a = 4 }; parallelism { tensor over a }"
    )
    scheme = load_stored(text)
    assert "`heads = 8`" in list_errors(scheme)[0].help
    [error] = list_errors(set_in(scheme, "train", "pretrained", "a.safetensors"))
    assert error.help == "write `a = 3` in `mesh`, or use `zero` over `a`"


def test_a_second_pipeline_is_reported_for_a_model_with_bottlenecks():
    text = TEXT % "boundary = bottleneck(width = 8, every = 2)"
    text += "mesh { a = 2; b = 2 }; parallelism { pipeline(blocks = [6, 6]) over a, b }"
    assert [error.code for error in list_errors(load_stored(text))] == ["D090"]


def test_a_group_is_advised_to_change_its_own_optimizer():
    group = 'group(paths = ["head/*"], optimizer = lamb(lr = 0.1))'
    text = "mesh { a = 2 }; parallelism { zero over a }\n"
    text += f"train {{ groups = [{group}]; offload = optimizer }}"
    [error] = list_errors(load_stored(text))
    assert error.help.startswith("use another optimizer, such as `adamw`; or remove")


def test_memory_is_saved_by_what_a_scheme_lacks():
    text = TEXT % "" + "mesh { a = 2; b = 4 }; replicas over a { }\n"
    text += "parallelism { zero over b }; train { remat = products; accumulate = 4 }"
    assert describe_savings(load_stored(text), is_stage=False) == (
        "use `zero` also over `a`, `offload = parameters`, or `remat = block`"
    )
