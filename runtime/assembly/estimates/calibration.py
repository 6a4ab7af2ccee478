"""Finds the speeds of a scheme's `device`: in a table, or by timing this machine.

A measurement is kept in the user's cache directory, under a name that changes with the
processor, the cores that may be used, the precision and the version of JAX. That of a
scheme's own step also changes with the work of that step.
"""

import contextlib
import dataclasses
import hashlib
import json
import math
import platform
from collections.abc import Callable
from pathlib import Path

import jax

from diamond.compiler.backend.cores import count_cores
from diamond.compiler.cost.machine import Machine, look_up_slowest
from diamond.dsl.vocabulary import Scheme
from diamond.dsl.vocabulary.hardware import MEASURED
from diamond.runtime.assembly.estimates.own_step import find_own_step
from diamond.runtime.assembly.estimates.probes import measure_machine
from diamond.runtime.base.storage import files
from diamond.runtime.core.data.dataset import LogFn, no_log
from diamond.runtime.gpus import count_usable_bytes, read_gpu_share

# Raise this when the probes or the formulas change the meaning of a speed.
_VERSION = 3
_MAX_FILE_BYTES = 4096
_RATES = ("memory", "product_flops", "bandwidth", "coding_rate", "core_share")
# On a busy machine, speeds that are timed for so long vary by a tenth.
_BRIEF_SECONDS = 1.0
# Keeps the figures of one process alike if the cache is read-only.
_UNSAVED: dict[Path, Machine] = {}


def find_machine(
    scheme: Scheme, note: LogFn = no_log, root: Path | None = None
) -> Machine | None:
    """Returns the speeds of the scheme's `device`, or None if it names none.

    `measured` starts JAX's backend, so open any session of several devices first. Given
    the `root` of the scheme's paths, it also times the scheme's own step if it can.
    """
    if scheme.device is None:
        return None
    precision = scheme.train.precision
    if (named := look_up_slowest(scheme)) and scheme.accelerator:
        return dataclasses.replace(named, memory=count_usable_bytes(scheme.accelerator))
    path = find_cache_file(precision)
    machine = _recall(path, lambda: measure_machine(precision), "this machine", note)
    if root is None or (step := find_own_step(scheme, root, machine)) is None:
        return machine
    path = find_cache_file(precision, machine, step.plan.work)
    return _recall(path, lambda: step.measure(machine), "a step on this machine", note)


def assume_machine(scheme: Scheme, note: LogFn = no_log) -> Machine:
    """Like `find_machine`, but takes this machine for a scheme without a `device`.

    Nobody has asked for its speeds then, so it is timed only briefly, unless they are
    known already. `measured` never takes those rougher figures.
    """
    precision = scheme.train.precision
    if known := find_machine(scheme, note) or _read_machine(find_cache_file(precision)):
        return known
    path = find_cache_file(precision, _BRIEF_SECONDS)
    return _recall(
        path, lambda: measure_machine(precision, _BRIEF_SECONDS), "this machine", note
    )


def _recall(
    path: Path, measure: Callable[[], Machine], what: str, note: LogFn
) -> Machine:
    """Returns the speeds in a file, or else measures them and keeps them there."""
    if machine := _read_machine(path) or _UNSAVED.get(path):
        return machine
    note(f"timing {what}, which should be idle; this counts until you delete {path}")
    machine = measure()
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        data = json.dumps(dataclasses.asdict(machine), indent=1).encode()
        files.write_atomic(path.parent, path.name, data)
    except OSError as error:
        _UNSAVED[path] = machine
        note(f"the speeds cannot be kept, and will be measured each time: {error}")
    return machine


def find_cache_file(precision: str, *subjects: object) -> Path:
    """Returns the file for the speeds of this machine, for anything in `subjects`."""
    device_kind = jax.local_devices()[0].device_kind
    facts = _VERSION, _name_processor(), count_cores(), device_kind, jax.__version__
    subjects += (read_gpu_share(),)  # A GPU's `memory` depends on it.
    digest = hashlib.sha256(repr(facts + subjects).encode()).hexdigest()[:12]
    return files.find_cache_directory() / f"machine-{precision}-{digest}.json"


def _name_processor() -> str:
    with contextlib.suppress(OSError), Path("/proc/cpuinfo").open() as lines:
        for line in lines:
            if line.startswith("model name"):
                return line
    return f"{platform.machine()} {platform.processor()}"


def _read_machine(path: Path) -> Machine | None:
    """Returns what a file holds, or None if it is missing or damaged."""
    try:
        data = json.loads(files.read_regular(path.parent, path.name, _MAX_FILE_BYTES))
        machine = Machine(**data)
        is_sound = (
            data.keys() == dataclasses.asdict(machine).keys()
            and all(0 < data[name] < math.inf for name in (*_RATES, "compute_factor"))
            and 0 <= machine.step_seconds < math.inf
            and (machine.name, machine.num_hosts) == (MEASURED, 1)
            and machine.platform == jax.default_backend()
        )
    except OSError, ValueError, TypeError, RecursionError:
        return None
    return machine if is_sound else None
