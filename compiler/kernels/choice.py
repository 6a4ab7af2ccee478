"""Chooses an operation's implementation, and records the choice in the trace.

The choice follows from the kind of device that a program is traced for, whether or not
this machine has one. A program that is only compiled is therefore the one that would
run, unless the real device's libraries are too old, or the kernel fails its trial.

JAX reuses traces, so this module's functions may not run when a step is traced. Each
choice therefore leaves a named scope in the trace, from which `list_choices` reads it.
"""

import re
import zlib
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend import core
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from diamond.compiler.backend.compat import (
    get_manual_device_kind,
    is_traced_for_cpu,
    iter_equations,
)
from diamond.compiler.kernels.devices import find_local_device
from diamond.compiler.kernels.operation import Case, Implementation, Operation
from diamond.compiler.kernels.trial import try_kernel

_SCOPE = re.compile(r"kernel_[0-9a-f]{8}")


class Choice(NamedTuple):
    """How one call of an operation is computed.

    Attributes:
        operation: The table.
        implementation: Its row, unless the caller had only one way.
        case: The call's shapes on one device.
        reason: Why a row that comes before it was passed over, or "".
        kind: The kind of device, which is "" if XLA divides the call among several, and
            None if the caller had only one way.
    """

    operation: Operation
    implementation: Implementation
    case: Case
    reason: str
    kind: str | None = None

    @property
    def position(self) -> int:
        """The index of the row."""
        return self.operation.implementations.index(self.implementation)

    def describe(self) -> str:
        """Names the call by its shape, and says how it is computed."""
        return f"{self.case.describe()}: {self.implementation.description}"


_choices_by_scope: dict[str, Choice] = {}
# This has what the hosts of a mesh have agreed on, by `_make_agreement_key`.
_agreed: dict[tuple[Any, ...], Choice] = {}


def choose(operation: Operation, case: Case) -> Choice:
    """Returns the first row that suits a case, the traced devices and this process.

    Raises:
        ValueError: If the operation's variable has an unknown value.
    """
    kind = "cpu" if is_traced_for_cpu() else get_manual_device_kind() or ""
    # A process with peers leaves the trial to `agree_on_kernels`.
    device = find_local_device(kind) if jax.process_count() == 1 else None
    return _follow_agreement(_choose_alone(operation, case, kind, device))


def _choose_alone(operation: Operation, case: Case, kind: str, device: Any) -> Choice:
    """Like `choose`, whatever other hosts do. Only a `device` can try a kernel."""
    setting, table = operation.read_setting(), operation.implementations
    first, usual = (
        table.index(operation.settings[word]) for word in (setting, operation.default)
    )
    # The rows above the default need no reason, unless the user has asked for them.
    wanted = table[min(first, usual) :]
    rows = [row for row in wanted if kind.startswith(row.kind)]
    reason = _explain_absence(kind) if wanted[0].kind and not rows[0].kind else ""
    for row in rows[:-1]:
        obstacle = row.find_obstacle(case, kind)
        if not obstacle and row in table[:first]:
            obstacle = f"{operation.variable} is `{setting}`"
        obstacle = obstacle or row.find_objection(case, device)
        if not obstacle and row.kind and device:
            obstacle = try_kernel(operation, row.function, case, device)
        if not obstacle:
            return Choice(operation, row, case, reason, kind)
        reason = reason or obstacle
    return Choice(operation, rows[-1], case, reason, kind)


def _explain_absence(kind: str) -> str:
    if not kind:
        return "XLA divides this model among the devices, and cannot divide a kernel"
    if kind == "cpu":
        return "CPUs have no fused kernel"
    return f"Diamond has no fused kernel for {kind}"


def record_choice(choice: Choice) -> AbstractContextManager[Any]:
    """Returns the named scope that marks the operations of a choice."""
    facts = choice.implementation.name, choice.case, choice.reason, choice.kind
    scope = f"kernel_{zlib.crc32(repr(facts).encode()):08x}"
    _choices_by_scope[scope] = choice
    return jax.named_scope(scope)


def run_choice(choice: Choice, *arguments: Any) -> Any:
    """Calls the chosen implementation, and records that."""
    with record_choice(choice):
        return choice.implementation.function(*arguments)


def find_choice(scopes: str) -> Choice | None:
    """Returns the choice to which an operation with these named scopes belongs."""
    match = _SCOPE.search(scopes)
    return _choices_by_scope.get(match[0]) if match else None


def list_choices(jaxpr: core.Jaxpr) -> list[Choice]:
    """Returns the distinct choices in a trace, in the order in which they occur."""
    scopes = (str(each.source_info.name_stack) for each in iter_equations(jaxpr))
    return list(dict.fromkeys(filter(None, map(find_choice, scopes))))


def needs_agreement(mesh: Mesh) -> bool:
    """Returns whether a mesh has real accelerators, in a job of several processes."""
    # A mesh of described devices has none that this process could run on.
    has_own = not set(jax.local_devices()).isdisjoint(mesh.devices.flat)
    return (
        jax.process_count() > 1 and has_own and mesh.devices.flat[0].platform != "cpu"
    )


def agree_on_kernels(choices: Sequence[Choice], mesh: Mesh) -> None:
    """Gives all processes of a mesh the last row that any of them would choose.

    Hosts that compile different programs can hang in their first collective
    (openxla/xla#7716). They must call this together, before they trace their steps.
    """
    calls = {(x.operation, x.case, x.kind) for x in choices if x.kind is not None}
    if not calls:
        return
    own = [
        _choose_alone(*call, mesh.local_devices[0])
        for call in sorted(calls, key=lambda call: repr(call[1:]))
    ]
    # The maximum of these numbers has both the last row, and a process that needs it.
    count = jax.process_count()
    votes = _find_maxima(mesh, [x.position * count + jax.process_index() for x in own])
    for vote, choice in sorted(zip(votes, own, strict=True), key=lambda pair: pair[0]):
        position, process = divmod(vote, count)
        others = f"process {process} cannot use the fused kernel, and says why"
        _agreed[_make_agreement_key(choice)] = choice._replace(
            implementation=choice.operation.implementations[position],
            reason=choice.reason if choice.position == position else others,
        )
    now = (_follow_agreement(_choose_alone(*call, None)) for call in calls)
    if not set(choices).issuperset(now):
        jax.clear_caches()  # Planning has left traces with the former choice.


def _follow_agreement(choice: Choice) -> Choice:
    agreed = _agreed.get(_make_agreement_key(choice), choice)
    return (
        agreed._replace(case=choice.case)
        if agreed.position > choice.position
        else choice
    )


def _make_agreement_key(choice: Choice) -> tuple[Any, ...]:
    """Drops the size of the batch, in which an evaluation may differ from a step."""
    return choice.operation, choice.kind, *choice.case[1:]


def _find_maxima(mesh: Mesh, numbers: Sequence[int]) -> list[int]:
    """Returns each number's maximum over the processes, which all must call this."""
    # This is a collective of the devices, so that it involves exactly the processes of
    # the mesh, also where a user's script has started them.
    own = np.array([numbers], np.int32)
    by_device = NamedSharding(mesh, PartitionSpec(mesh.axis_names))
    shape = mesh.size, len(numbers)
    answers = jax.make_array_from_callback(shape, by_device, lambda _: own)
    replicated = NamedSharding(mesh, PartitionSpec())
    highest = jax.jit(lambda x: x.max(axis=0), out_shardings=replicated)(answers)
    maxima: list[int] = highest.addressable_data(0).tolist()
    return maxima
