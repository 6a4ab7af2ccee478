"""Small programs to test with."""

import functools
from typing import Any

import jax

from diamond.compiler.program.build import build_program
from diamond.compiler.program.program import Program
from diamond.compiler.step.task import Task
from diamond.dsl.legality.rules import check_legality
from diamond.dsl.vocabulary import AllReduce, Axis, Call, Replicas, Scheme, Train
from tests.helpers.schemes import examples_of, task_of, tiny_batch

_OPTIMIZER = Train().optimizer


def scheme_over(
    *axes: tuple[Any, ...], steps: int = 12, optimizer: Call = _OPTIMIZER
) -> Scheme:
    """Returns a scheme over some axes, outermost first.

    Args:
        axes: (size, consistency, compression) each, and a centralization if there is
            to be another than an all-reduce.
        steps: Steps to train.
        optimizer: The optimizer.
    """
    names = ("site", "host", "chip")[-len(axes) :]
    return Scheme(
        "tiny",
        train=Train(steps=steps, optimizer=optimizer),
        mesh=tuple(Axis(n, a[0]) for n, a in zip(names, axes, strict=True)),
        replicas=tuple(
            Replicas(n, *(a[3:] or (AllReduce(),)), consistency=a[1], compression=a[2])
            for n, a in zip(names, axes, strict=True)
        ),
    )


def program_of(
    scheme: Scheme, task: Task | None = None, *, overlap: bool = False
) -> Program:
    """Compiles a scheme for a task. Tests share the programs of the default task."""
    if task is None and not overlap:
        return _build_shared(scheme, jax.config.jax_enable_x64)
    return _build(scheme, task or task_of(scheme), overlap)


@functools.lru_cache(maxsize=16)
def _build_shared(scheme: Scheme, has_x64: bool) -> Program:
    return _build(scheme, task_of(scheme), overlap=False)


def _build(scheme: Scheme, task: Task, overlap: bool) -> Program:
    shapes = {
        name: jax.ShapeDtypeStruct(array.shape, array.dtype)
        for name, array in tiny_batch(0, examples_of(scheme)).items()
    }
    return build_program(scheme, task, shapes, overlap=overlap)


def checked(scheme: Scheme) -> Scheme:
    """Returns a scheme that the language allows."""
    faults = [found for found in check_legality(scheme) if found.severity == "error"]
    assert not faults, faults
    return scheme
