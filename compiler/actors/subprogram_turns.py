"""Updates a replica layer by layer, when its optimizer state lives in host memory.

A replica that runs in a process of its own has its update cut into *subprograms* at the
points where it communicates (`split_jaxpr.py`). The setting `offload = optimizer` keeps
the optimizer state in host memory. Each subprogram is then cut again into *turns*:
programs that run one after another, each with only one layer's optimizer state on the
device (`offload/turns.py`).

A value belongs to a layer if it derives from that layer's optimizer state and from no
other layer's. Such a value is computed in the layer's turn, and waits in host memory if
a later subprogram needs it.
"""

from collections.abc import Callable
from typing import Any

import jax
from jax.extend.core import Jaxpr, Var
from jax.sharding import Mesh, NamedSharding

from diamond.compiler.actors.axis_analysis import filter_vars, list_defined_vars
from diamond.compiler.parallelism.optimizer_state import label_param_arrays
from diamond.compiler.step.by_layer import name_layers
from diamond.compiler.step.context import StepContext
from diamond.compiler.step.offload.layers import count_updated_values
from diamond.compiler.step.offload.turns import DEVICE, HOST, Stop, Turns


def locate_layers(context: StepContext, state: Any) -> dict[str, list[int]]:
    """Returns the indices of each layer's optimizer state among the state's leaves.

    The layers are in the order of their turns. Without offloading, the result is empty.
    """
    if not (names := name_layers(context.plan)):
        return {}
    layers = jax.tree.unflatten(jax.tree.structure(context.specs.owned), names)
    labels = jax.tree.leaves(label_param_arrays(state.optimizer, layers, ""))
    first = len(jax.tree.leaves(state.params))
    order = count_updated_values(context.plan)
    return {n: [i for i, x in enumerate(labels, first) if x == n] for n in order}


class SubprogramTurns:
    """Compiles the subprograms of an update as one turn for each layer.

    Args:
        body: The traced update. Its first inputs are the old training state, and its
            first outputs are the new one.
        leaves: The result of `locate_layers`.
        mesh: The replica's devices.
    """

    def __init__(self, body: Jaxpr, leaves: dict[str, list[int]], mesh: Mesh) -> None:
        self._names, self._mesh = list(leaves), mesh
        sources: Any = {body.invars[i]: {n} for n in leaves for i in leaves[n]}
        self._new = {body.outvars[i]: {n} for n in leaves for i in leaves[n]}
        for equation in body.eqns:
            found = (sources.get(v, ()) for v in filter_vars(equation.invars))
            sources |= dict.fromkeys(equation.outvars, set[str]().union(*found))
        # A new optimizer state belongs to its layer even if it does not derive from the
        # old one, as when it is reset to zeros.
        sources |= self._new
        self._layers = {v: min(own) for v, own in sources.items() if len(own) == 1}

    def compile(
        self, run: Any, jaxpr: Jaxpr, specs: Any, num_waiting: int, num_donated: int
    ) -> Callable[..., Any]:
        """Returns a function that computes the subprogram `run` in turns.

        `jaxpr` is the subprogram's trace, and `specs` has the shardings of its inputs
        and outputs. The first `num_waiting` outputs are kept for later subprograms, and
        the first `num_donated` inputs may be overwritten.
        """
        layers, mesh = self._layers, self._mesh
        outputs: Any = [v if isinstance(v, Var) else None for v in jaxpr.outvars]
        owned = [v for v in list_defined_vars(jaxpr.eqns) if v in layers]
        on_host = self.find_host_outputs(jaxpr, num_waiting)
        sources = list(map(self._place, specs[0], (v in layers for v in jaxpr.invars)))
        targets = tuple(map(self._place, specs[1], on_host))
        compiled: list[Turns] = []

        def function(donated: Any, others: Any) -> Any:
            values = run(*donated, *others, more=owned)

            def list_stops(results: Any) -> list[Stop]:
                arrays = results + values[len(outputs) :]
                pairs = list(zip(map(layers.get, outputs + owned), arrays, strict=True))
                return [Stop([x for n, x in pairs if n == own]) for own in self._names]

            return values[: len(outputs)], list_stops

        def call(*arrays: Any) -> Any:
            placed = jax.device_put(list(arrays), sources)
            arguments = placed[:num_donated], placed[num_donated:]
            if not compiled:
                compiled.append(Turns(function, arguments, targets, mesh, "update"))
            return compiled[0](*arguments)

        return call

    def find_host_outputs(self, jaxpr: Jaxpr, num_waiting: int) -> list[bool]:
        """Returns for each output of a subprogram whether it goes to host memory."""
        return [
            isinstance(v, Var) and v in (self._layers if i < num_waiting else self._new)
            for i, v in enumerate(jaxpr.outvars)
        ]

    def _place(self, spec: Any, is_on_host: bool) -> NamedSharding:
        kind = HOST if is_on_host else DEVICE
        return NamedSharding(self._mesh, spec, memory_kind=kind)
