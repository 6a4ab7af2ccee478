"""Reads a recipe from a scheme, and refuses whatever the method would not follow."""

import dataclasses
from typing import Any

from benchmarks.thin_links.frontier.contest import Contest, scheme_of
from benchmarks.thin_links.frontier.torch_recipe import (
    METHODS,
    Recipe,
    Rounds,
    Sparsity,
)
from diamond.compiler.passes.place_exchanges import split_into_fragments
from diamond.compiler.passes.trace_task import plan_scheme
from diamond.dsl.vocabulary import Average, Local, Nesterov, Synchronous, TileTopK

# For each method: its consistency rule, whether it compresses, and its optimizers.
FORMS = {
    "ddp": (Synchronous, False, ("adamw", "muon")),
    "torchft": (Local, False, ("adamw", "muon")),
    "sparseloco": (Local, True, ("adamw", "muon")),
    "demo": (Synchronous, True, ("sign_sgd",)),
}


def read_recipe(contest: Contest, method: str) -> Recipe:
    """Returns the training that a scheme describes, for one of the `METHODS`.

    Raises:
        ValueError: If the scheme asks for anything that the method does not do.
    """
    if method not in METHODS:
        raise ValueError(f"`{method}` is no method: choose one of {', '.join(METHODS)}")
    scheme, baseline = contest.scheme, scheme_of("ddp")
    (replicas,), (plain,) = scheme.replicas, baseline.replicas
    rule, is_sparse, optimizers = FORMS[method]
    if not isinstance(replicas.consistency, rule):
        raise ValueError(f"`{method}` needs `consistency = {rule.__name__.lower()}`")
    if scheme.train.optimizer.name not in optimizers:
        raise ValueError(f"`{method}` trains with {' or '.join(optimizers)}")
    if scheme.train.precision not in ("fp32", "fp64"):
        raise ValueError(f"`{method}` trains in fp32 or fp64")
    _refuse_changes(
        method, scheme.train, baseline.train, "optimizer", "steps", "seed", "precision"
    )
    read = ("consistency", "compression") if is_sparse else ("consistency",)
    _refuse_changes(method, replicas, plain, *read)
    (axis,) = scheme.mesh
    return Recipe(
        method,
        axis.size,
        contest.model,
        contest.initial(),
        contest.stack_batches(),
        contest.judged(),
        contest.optimizer(),
        _read_rounds(contest, method) if rule is Local else None,
        _read_sparsity(replicas.compression, method) if is_sparse else None,
    )


def _read_rounds(contest: Contest, method: str) -> Rounds:
    local = contest.scheme.replicas[0].consistency
    streaming = ("fragments", "delay", "merge") if method == "torchft" else ()
    _refuse_changes(method, local, Local(local.every), "outer", *streaming)
    if local.delay >= local.every // local.fragments:
        raise ValueError(
            "torchft merges a fragment before the step that sends the next: write "
            f"`delay = {local.every // local.fragments - 1}` or less"
        )
    outer = Nesterov(1.0, 0.0) if local.outer == Average() else local.outer
    if not isinstance(outer, Nesterov):
        raise ValueError(f"`{method}` needs `outer = nesterov` or `outer = average`")
    plan = plan_scheme(contest.scheme, contest.task, contest.data.example_shapes())
    fragments = tuple(
        tuple(plan.tensors[index].path for index in fragment)
        for fragment in split_into_fragments(plan.tensors, local.fragments)
    )
    return Rounds(
        local.every, fragments, local.delay, local.merge, outer.lr, outer.momentum
    )


def _read_sparsity(term: Any, method: str) -> Sparsity:
    if not isinstance(term, TileTopK):
        raise ValueError(f"`{method}` needs `compression = tile_topk`")
    if term.bits not in (2, 16):
        raise ValueError(f"`{method}` sends values with `bits = 2` or `bits = 16`")
    read = ("density", "at_least", "tile", "bits", "decay", "transform")
    _refuse_changes(method, term, TileTopK(mean="senders"), *read)
    has_dct = term.transform == "dct"
    return Sparsity(
        term.density, term.at_least, term.tile, term.bits, term.decay, has_dct
    )


def _refuse_changes(method: str, term: Any, expected: Any, *read: str) -> None:
    """Holds that two terms differ only in the fields that are read."""
    for field in dataclasses.fields(term):
        value, usual = getattr(term, field.name), getattr(expected, field.name)
        if field.compare and field.name not in read and value != usual:
            raise ValueError(
                f"`{method}` cannot follow `{field.name}` = {value}: it needs {usual}"
            )
