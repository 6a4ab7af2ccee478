"""Measures the work in one example, by which the loop converts its throughput.

The loop counts examples a second. With an example's number of tokens, that gives tokens
a second. With the time that its FLOPs would take at the devices' peak speed, it gives
the model FLOPs utilization (MFU).
"""

from collections.abc import Iterable

import jax

from diamond.compiler.program.estimation.model_flops import count_model_flops
from diamond.dsl.vocabulary import Population
from diamond.dsl.vocabulary.hardware import find_peak_flops
from diamond.dsl.vocabulary.queries.roles import iter_strategies
from diamond.runtime.base.console.progress import ExampleWork
from diamond.runtime.core.tasks.lengths import count_example_tokens
from diamond.runtime.core.tasks.tracing import trace_model_state
from diamond.runtime.core.training.session import Session

# GPUs and TPUs multiply fp32 arrays in a type that depends on the setting
# `jax_default_matmul_precision`. Each type has its own peak speed.
_PRODUCT_TYPES = {
    "gpu": dict.fromkeys(("default", "bfloat16", "high", "tensorfloat32"), "tf32")
    | dict.fromkeys(("highest", "float32"), "fp32"),
    "tpu": dict.fromkeys(("default", "bfloat16"), "bf16"),
}


def measure_example(session: Session, devices: Iterable[jax.Device]) -> ExampleWork:
    """Returns what is known of one example's work on `devices`, the whole mesh."""
    shapes = session.data.example_shapes()
    peaks = [_find_peak(device, session.scheme.train.precision) for device in devices]
    peak_seconds = None
    # Counting traces the model once more, so it is done only for a known peak.
    if peaks and all(peaks):
        batch_size = next(iter(shapes.values())).shape[0]
        # Every member of a population works on every example.
        members = [axis.size for axis, _ in iter_strategies(session.scheme, Population)]
        flops = _count_flops(session) * max(members, default=1)
        peak_seconds = flops / batch_size / sum(filter(None, peaks))
    num_tokens = count_example_tokens(session.scheme, shapes)
    return ExampleWork(num_tokens, peak_seconds or None)


def _find_peak(device: jax.Device, precision: str) -> float | None:
    if precision == "fp32":
        setting = jax.config.values["jax_default_matmul_precision"] or "default"
        precision = _PRODUCT_TYPES.get(device.platform, {}).get(setting, "unknown")
    return find_peak_flops(device.device_kind, precision)


def _count_flops(session: Session) -> int:
    task = session.task
    params = jax.tree.leaves_with_path(task.abstract_params())
    pairs = zip(params, session.plan.tensors, strict=True)
    trained = {path for (path, _), tensor in pairs if tensor.needs_gradient}
    state = trace_model_state(task)
    is_trained = [path in trained for path, _ in jax.tree.leaves_with_path(state)]
    return count_model_flops(
        task.loss, state, session.data.example_shapes(), is_trained
    )
