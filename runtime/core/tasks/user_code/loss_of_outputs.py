"""Verifies that a user's loss needs no more of a built-in model than its outputs."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import jax

from diamond.compiler.step.offload.sections import select_read
from diamond.compiler.step.task import Batch, BatchShapes, Params, trace_init
from diamond.dsl.legality.finding import Finding, LegalityError
from diamond.dsl.legality.parallelism.expert import report_unbalanced_loss
from diamond.dsl.legality.parallelism.pipeline_module import (
    report_unsupported_loss,
)
from diamond.dsl.vocabulary.parallelism import Pipeline, Strategy
from diamond.dsl.vocabulary.registry import term_name
from diamond.dsl.vocabulary.scheme import Axis
from diamond.runtime.core.models import FunctionalModule
from diamond.runtime.core.tasks.loss_probe import (
    ModelProbe,
    UnsupportedLossError,
)
from diamond.runtime.core.tasks.losses import LossFn


def check_loss_of_outputs(
    model: FunctionalModule,
    loss: LossFn,
    shapes: BatchShapes,
    split: tuple[Axis, Strategy] | None,
) -> tuple[str, ...]:
    """Returns the arrays of a batch that a loss reads, if it only gets a stand-in.

    That is so if `split` names a strategy that divides the model. If it is None, the
    stand-in collects the balance term of a mixture of experts.

    Raises:
        LegalityError: If the loss needs more of the model than its outputs.
    """
    may_repeat = split is None or not isinstance(split[1], Pipeline)

    def run(batch: Batch, params: Params) -> Any:
        module = model.merge(params)
        return loss(ModelProbe(lambda c: module(*c.positional), may_repeat), batch)

    def report(action: str) -> Finding:
        if split is None:
            return report_unbalanced_loss(action)
        return report_unsupported_loss(split[0], action, term_name(split[1]))

    arguments = trace_init(model.init), dict(shapes)
    # The loss's own errors are not blamed on the strategy.
    jax.eval_shape(lambda params, batch: loss(model.merge(params), batch), *arguments)
    with _report_errors(report):
        return tuple(select_read(run, *reversed(arguments)))


@contextlib.contextmanager
def _report_errors(make_finding: Callable[[str], Finding]) -> Iterator[None]:
    """Converts any exception from user code to a `LegalityError`."""
    try:
        yield
    except UnsupportedLossError as error:
        raise LegalityError((make_finding(str(error)),)) from error
    except Exception as error:
        first_line = str(error).partition("\n")[0]
        reason = f"fails with {type(error).__name__}: {first_line}"
        # A mistake in the user's code is no gap in Diamond.
        finding = replace(make_finding(reason), is_unbuilt=False)
        raise LegalityError((finding,)) from error
