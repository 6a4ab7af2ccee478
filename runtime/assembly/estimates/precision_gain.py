"""Tells a run in fp32 on a GPU how much faster it would be in bf16."""

from dataclasses import replace

import jax

from diamond.compiler.cost.compute import estimate_compute_seconds
from diamond.compiler.cost.machine import look_up_machine
from diamond.compiler.program.estimation.estimates import add_work_on
from diamond.dsl.vocabulary.hardware import ACCELERATORS
from diamond.runtime.base.targets import describe_mismatch
from diamond.runtime.core.training.session import Session

# A smaller gain is within the error of the estimate.
MIN_GAIN = 1.2
# GPUs before Ampere have no products in bf16.
_MIN_CAPABILITY = 8


def describe_bf16_gain(session: Session, device: jax.Device) -> list[str]:
    """Returns a line if bf16 would clearly speed up the session's steps on `device`."""
    if device.platform != "gpu" or session.scheme.train.precision != "fp32":
        return []
    is_nvidia = device.device_kind.startswith("NVIDIA")
    if not is_nvidia or float(device.compute_capability) < _MIN_CAPABILITY:
        return []
    # The estimate is for exact products, which this setting may have given up already.
    if jax.config.values["jax_default_matmul_precision"] not in (None, "highest"):
        return []
    names = (x for x in ACCELERATORS if not describe_mismatch(x, [device]))
    if (gain := estimate_bf16_gain(session, next(names, "gpu"))) < MIN_GAIN:
        return []
    return [
        f"in fp32: with `precision = bf16`, a step would compute about {gain:.2g} "
        "times as fast on this GPU (estimated)"
    ]


def estimate_bf16_gain(session: Session, name: str) -> float:
    """Returns a step's time in fp32 over that in bf16, on a named device.

    The step is traced only in fp32, and its operations are then priced with half the
    bytes. That leaves out what fused attention would gain.
    """
    wide, narrow = (look_up_machine(name, each) for each in ("fp32", "bf16"))
    plan = add_work_on(wide, session.plan, session.task, session.step_shapes)
    assert plan.work is not None
    work = replace(
        plan.work,
        product_bytes=plan.work.product_bytes / 2,
        other_bytes=plan.work.other_bytes / 2,
    )
    narrow_seconds = estimate_compute_seconds(replace(plan, work=work), narrow)
    return estimate_compute_seconds(plan, wide) / narrow_seconds
