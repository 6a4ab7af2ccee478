"""The pipeline: every pass in order, with the verifier after each."""

from collections.abc import Callable, Sequence

from diamond.compiler.parallelism.zero_compressed import make_compressed_reduce_scatter
from diamond.compiler.passes.begin_plan import TaskShapes, begin_plan, make_mesh_axes
from diamond.compiler.passes.count_memory import count_memory
from diamond.compiler.passes.place_exchanges import place_exchanges
from diamond.compiler.passes.route_exchanges import route_exchanges
from diamond.compiler.passes.write_equations import write_equations
from diamond.compiler.plan import Plan, TensorSpec
from diamond.compiler.plan.verify import verify
from diamond.dsl.legality import LegalityError, check_tensors
from diamond.dsl.legality.compression import check_zero_codec_coverage
from diamond.dsl.vocabulary import Scheme

PASSES: tuple[Callable[[Plan], Plan], ...] = (
    place_exchanges,
    route_exchanges,
    count_memory,
    write_equations,
)


def run_passes(scheme: Scheme, shapes: TaskShapes) -> Plan:
    """Runs every pass over a scheme.

    Raises:
        SchemeError: If the scheme speaks of tensors that the model does not have.
        PlanError: If a pass broke the plan.
    """
    verify_tensors(scheme, shapes.tensors)
    compressed = make_compressed_reduce_scatter(make_mesh_axes(scheme), shapes.tensors)
    if compressed is not None:
        num_tensors = sum(len(bucket.indices) for bucket in compressed.buckets)
        if findings := tuple(check_zero_codec_coverage(scheme, num_tensors)):
            raise LegalityError(findings)
    plan = begin_plan(scheme, shapes)
    verify(plan, after="begin")
    for step in PASSES:
        plan = step(plan)
        verify(plan, after=step.__name__)
    return plan


def verify_tensors(scheme: Scheme, tensors: Sequence[TensorSpec]) -> None:
    """Checks that a scheme fits the tensors of its model.

    Raises:
        SchemeError: If it speaks of tensors or layers that are not there.
    """
    findings = tuple(check_tensors(scheme, [tensor.path for tensor in tensors]))
    if findings:
        raise LegalityError(findings)
