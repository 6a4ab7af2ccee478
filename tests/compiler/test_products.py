"""The cross product of rules, centralizations and codecs against the reference.

* fp64, 20 steps side by side: within 1e-10;
* fp32, 20 single steps from the same state, all of the state: within 1e-5, but for
  entries that rounded the other way, of which there may be 1 in 100,000.

Every merge runs every setting and the usual pairs of terms over one axis, and some
schemes on a task whose tensors are larger than a block, in fp64. `make sweep` runs, in
both precisions, the whole product over one axis, every eighth pair of axes, and drawn
schemes.
`onebit` codes nothing that is smaller than its block, so it is always held on those
tensors.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

import jax
import pytest

from diamond.compiler.step.task import Task
from diamond.dsl.diagnostics.codes import read_sections
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Scheme
from diamond.runtime.core.reference import ReferenceEngine
from tests.compiler.programs import program_of
from tests.helpers import products
from tests.helpers.comparison import Count, follow, shadow
from tests.helpers.conversion import Pair
from tests.helpers.schemes import examples_of, task_of, tiny_batch, wide_task_of

PAIRWISE_PARTS = 4
LARGEST_SHARE = 1e-5
MOST_BEYOND = 16
KNOWN = set(read_sections())
TaskOf = Callable[[Scheme], Task]


# Every merge holds them in fp64, where nothing hides behind rounding.
each_precision = pytest.mark.parametrize(
    "precision", ["fp64", pytest.param("fp32", marks=pytest.mark.slow)]
)


@pytest.mark.parametrize("part", range(PAIRWISE_PARTS))
@pytest.mark.parametrize("half", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_every_pair_of_terms(half: int, part: int) -> None:
    # Neighbours stay together: they have programs in common.
    schemes = products.split_pairwise("fp64")[half]
    size = -(-len(schemes) // PAIRWISE_PARTS)
    _check(schemes[part * size : (part + 1) * size], "fp64")


def test_no_legal_pair_of_terms_is_left_out() -> None:
    legal = products.one_axis().accepted
    clauses = ("consistency", "centralization", "compression")

    def list_terms(schemes: Sequence[Scheme], clause: str) -> list[object]:
        return [getattr(scheme.replicas[0], clause) for scheme in schemes]

    def find_pairs(schemes: Sequence[Scheme], *two: str) -> set[tuple[type, ...]]:
        words = (map(type, list_terms(schemes, clause)) for clause in two)
        return set(zip(*words, strict=True))

    chosen = products.pairwise("fp64")
    fast, slow = products.split_pairwise("fp64")
    assert Counter(fast + slow) == Counter(chosen)
    print(f"{len(chosen)} of {len(legal)} schemes")
    for two in itertools.combinations(clauses, 2):
        assert find_pairs(chosen, *two) == find_pairs(legal, *two)
    for clause in clauses:
        assert set(list_terms(fast, clause)) == set(list_terms(legal, clause))


@pytest.mark.slow
@pytest.mark.parametrize("part", range(4))
@each_precision
def test_one_choice_that_is_not_the_default(precision: str, part: int) -> None:
    _check(products.star(precision)[part::4], precision)


@pytest.mark.sweep(count=500, fixed=range(3))
def test_a_drawn_scheme(seed: int) -> None:
    _check(products.drawn(1, "fp64", seed), "fp64")


@pytest.mark.fast_cases("synchronous")
@pytest.mark.parametrize(
    "rule", ["synchronous", "asynchronous(max_staleness = 2)", "local(every = 2)"]
)
def test_stragglers_after_the_warm_up_of_powersgd(rule: str) -> None:
    scheme, _ = load_text(f"""
        train {{ optimizer = adam(lr = 0.003); steps = 20; precision = fp64 }}
        mesh {{ chip = 3 }}
        replicas over chip {{
          centralization = parameter_server(backup = 1)
          consistency = {rule}
          compression = powersgd(start = 4)
        }}
    """)
    _check([scheme], "fp64")


# The share of entries that round the other way is bounded over many schemes together.
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.sweep(count=20)
def test_drawn_schemes_in_fp32(seed: int) -> None:
    _check(products.drawn(25, "fp32", seed), "fp32")


@pytest.mark.parametrize(
    "chosen", [slice(3), pytest.param(slice(3, None), marks=pytest.mark.slow)], ids=str
)
@each_precision
def test_tensors_larger_than_a_block(precision: str, chosen: slice) -> None:
    _check(products.larger_than_a_block(precision)[chosen], precision, wide_task_of)


@pytest.mark.sweep(count=500)
def test_the_whole_product(deal) -> None:
    _check(deal(products.list_one_axis("fp64")), "fp64")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.sweep(count=20)
def test_the_whole_product_in_fp32(deal) -> None:
    _check(deal(products.list_one_axis("fp32")), "fp32")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.sweep(count=20)
@pytest.mark.parametrize("precision", ["fp32", "fp64"])
def test_pairs_of_axes(precision: str, deal) -> None:
    _check(deal(products.chosen_pairs(precision)), precision)


@pytest.mark.sweep(count=50)
def test_robust_means_with_every_rule_and_codec(deal) -> None:
    _check(deal(products.robust("fp64")), "fp64")


def test_what_is_refused_has_a_reason_and_a_way_out() -> None:
    sorted_out = products.one_axis()
    print(f"one axis: {sorted_out}")
    assert set(sorted_out.refused) <= KNOWN
    assert len(sorted_out.accepted) > 500


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("one_in", [7, pytest.param(1, marks=pytest.mark.slow)])
def test_pairs_of_axes_are_sorted(one_in: int) -> None:
    sorted_out = products.two_axes(one_in=one_in)
    print(f"two axes: {sorted_out}")
    assert set(sorted_out.refused) <= KNOWN
    assert len(sorted_out.accepted) > 300 / one_in


def test_every_choice_takes_part() -> None:
    seen: Counter[object] = Counter()
    for scheme in products.star():
        block = scheme.replicas[0]
        seen.update([block.consistency, block.centralization, block.compression])
    # A vote needs signs, so it is never the only choice.
    wanted = {*products.RULES, *products.CENTRALIZATIONS, *products.CODECS}
    left = wanted - set(seen)
    assert {getattr(each, "reduce", "") for each in left} == {"majority"}


def _task_of(scheme: Scheme) -> Task:
    return wide_task_of(scheme) if products.has_onebit(scheme) else task_of(scheme)


def _check(schemes: Sequence[Scheme], precision: str, task: TaskOf = _task_of) -> None:
    assert schemes
    total = Count(0, 0)
    for scheme in schemes:
        count = _hold(scheme, precision, task)
        total = Count(total.entries + count.entries, total.beyond + count.beyond)
    print(f"{len(schemes)} schemes: {total.beyond} of {total.entries} entries beyond")
    assert total.beyond <= max(MOST_BEYOND, LARGEST_SHARE * total.entries)


def _hold(scheme: Scheme, precision: str, task: TaskOf = _task_of) -> Count:
    batch_at = partial(tiny_batch, examples=examples_of(scheme))
    with jax.enable_x64(precision == "fp64"):
        made = task(scheme)
        pair = Pair(program_of(scheme, made), ReferenceEngine(scheme, made))
        pair.program.certify()
        if precision == "fp64":
            if len(scheme.mesh) > 2 and _cancels(pair.engine, batch_at(0)):
                batch_at = partial(_later_batch, batch_at)
            follow(pair, batch_at, steps=products.STEPS, tolerance=1e-10)
            return Count(0, 0)
        count = shadow(pair, batch_at, steps=products.STEPS, tolerance=1e-5)
        assert count.beyond <= MOST_BEYOND, (count, scheme)
        return count


def _cancels(engine: ReferenceEngine, batch) -> bool:
    """Whether the replicas' first steps cancel in a whole bias, leaving only rounding.

    Adam moves each entry by its rate, and a bias begins at zero.
    """
    state, _ = engine.step(engine.init(jax.random.key(0)), batch)
    return any(0 < abs(x).max() < 1e-8 for x in jax.tree.leaves(engine.params(state)))


def _later_batch(batch_at, step: int):
    return batch_at(products.STEPS + step)
