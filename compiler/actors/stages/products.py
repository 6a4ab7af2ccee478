"""Saves a stage's matmul results for its backward pass, where memory allows.

Both passes are traced as one function, which is then cut at the results of its matrix
products. Those stay on the device, since fetching them from the host would take longer
than computing them. The backward pass repeats only what lies between them, such as
norms, and whatever follows from the parameters alone, such as a cast or a gather.

Keeping may round differently from computing again. The choice therefore follows from
shapes and from a device's size, and never from the memory that happens to be free.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
from jax.extend import core

from diamond.compiler.backend.compat import dce_jaxpr, is_var, run_jaxpr
from diamond.compiler.kernels.remat_names import COSTLY_NAMES
from diamond.compiler.parallelism.layers import remat
from diamond.compiler.parallelism.stages.split_backward import (
    collect_inputs,
    select_needed,
)
from diamond.compiler.plan.work import count_atom_bytes
from diamond.compiler.program.estimation.count_work import ATTENTION_LOOPS
from diamond.compiler.program.estimation.liveness import estimate_peak_bytes
from diamond.dsl.vocabulary.hardware import GPU_SHARE, find_accelerator
from diamond.dsl.vocabulary.queries.hosted import HostedPipeline
from diamond.dsl.vocabulary.queries.site_hardware import list_stage_devices

# Any host is taken to have this much for a stage, on all its devices together.
_SURE_BYTES = 2**30
# The rest of a device is left for what estimates miss, such as a library's workspace.
_SAFE_SHARE = 0.75


def find_room(hosted: HostedPipeline, stage: int) -> int:
    """Returns `StagePart.room`, from the smallest device that is named for a stage."""
    sizes = (find_accelerator(x).memory for x in list_stage_devices(hosted, stage))
    rooms = (int(_SAFE_SHARE * GPU_SHARE * size) for size in sizes)
    return min(rooms, default=_SURE_BYTES // hosted.num_host_devices)


def limit_room(room: int, devices: Sequence[jax.Device]) -> int:
    """Returns less `room` if a stage's real devices are smaller than the named ones."""
    limits = [(each.memory_stats() or {}).get("bytes_limit", 0) for each in devices]
    if not all(limits):  # A CPU's devices report none.
        return min(room, _SURE_BYTES // len(devices))
    # The answer is all or nothing, so that a driver's few megabytes do not decide it.
    return room if room <= 0.8 * min(limits) else 0


class CutPasses:
    """A forward pass that returns its products, and a backward pass that takes them.

    Args:
        function: Maps `(model, microbatch, gradients)` to the results of both passes.
            It must finish the forward pass before it reads the gradients.
        arguments: Those three trees, of which only the shapes matter.

    Attributes:
        num_bytes: The size of one microbatch's products.
    """

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        traced, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
        self._trees: list[Any] = [jax.tree.structure(each) for each in shapes]
        are_used = [True] * len(traced.out_avals)
        live = dce_jaxpr(traced.jaxpr, are_used, instantiate=True)[0]
        run = partial(run_jaxpr, live, should_inline=_hides_products)
        flat = jax.make_jaxpr(lambda *x: run([*traced.consts, *jax.tree.leaves(x)]))
        self._whole = flat(*arguments)
        jaxpr = self._whole.jaxpr
        tree = jax.tree.structure(arguments)
        *known, gradients = jax.tree.unflatten(tree, jaxpr.invars)
        products = _find_products(jaxpr, *map(jax.tree.leaves, (known[1], gradients)))

        def select(equations: Any, inputs: Any, outputs: Any) -> Any:
            needed = select_needed(equations, outputs)
            inputs = jax.tree.leaves(inputs)
            return jaxpr.replace(eqns=needed, invars=inputs, outvars=outputs)

        count = self._trees[0].num_leaves
        sent, results = jaxpr.outvars[:count], jaxpr.outvars[count:]
        rest = [x for x in jaxpr.eqns if products.isdisjoint(x.outvars)]
        read = products & collect_inputs(select_needed(rest, results))
        # The order of a set would vary between processes.
        kept = [var for each in jaxpr.eqns for var in each.outvars if var in read]
        self._forward = select(jaxpr.eqns, known, [*sent, *kept])
        self._backward = select(rest, (known, gradients, kept), results)
        self.num_bytes = count_atom_bytes(kept)

    def estimate_temporaries(self) -> int:
        """Returns the most bytes that a pass needs beside its arguments and results."""
        return max(estimate_peak_bytes(x, []) for x in (self._forward, self._backward))

    def forward(self, *arguments: Any) -> tuple[Any, list[jax.Array]]:
        """Maps the model and a microbatch to the first result, and the products."""
        outputs = self._run(self._forward, arguments)
        count = self._trees[0].num_leaves
        return self._trees[0].unflatten(outputs[:count]), outputs[count:]

    def backward(self, *arguments: Any) -> Any:
        """Maps the function's arguments and the products to the second result."""
        return self._trees[1].unflatten(self._run(self._backward, arguments))

    def _run(self, jaxpr: core.Jaxpr, arguments: Any) -> list[jax.Array]:
        return [*run_jaxpr(jaxpr, [*self._whole.consts, *jax.tree.leaves(arguments)])]


def _hides_products(equation: core.JaxprEqn) -> bool:
    # The cost model knows attention's loops by the names of their calls.
    is_call = equation.primitive.name == "jit"
    return is_call and equation.params["name"] not in ATTENTION_LOOPS


def _find_products(
    jaxpr: core.Jaxpr, microbatch: list[core.Var], gradients: list[core.Var]
) -> set[core.Var]:
    """Returns the costly values of the forward pass that vary with the microbatch."""
    varying, products = set(microbatch), set[core.Var]()
    for equation in jaxpr.eqns:
        inputs = collect_inputs([equation])
        if not inputs.isdisjoint(gradients):
            break
        if equation.primitive.name == "optimization_barrier":
            # A parameter that merely waits for an activation stays a parameter.
            pairs = zip(equation.invars, equation.outvars, strict=True)
            varying.update(new for old, new in pairs if is_var(old) and old in varying)
        elif inputs & varying:
            varying.update(equation.outvars)
            products.update(equation.outvars if _is_costly(equation) else ())
    return products


def _is_costly(equation: core.JaxprEqn) -> bool:
    primitive, params = equation.primitive, equation.params
    if primitive.name in ("dot_general", "conv_general_dilated"):
        operands = (x.aval for x in equation.invars)
        return not remat.is_adapter_product(primitive, *operands, **params)
    return primitive.name == "name" and params["name"] in COSTLY_NAMES
