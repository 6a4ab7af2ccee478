"""One update of `muon` against one of `optax.contrib.muon`, on the frontier's model.

Run it on one core: `taskset -c 0 python -m benchmarks.step_time.muon_speed`.
"""

import argparse
import functools
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

import diamond
from benchmarks.common.interleave import compared
from benchmarks.common.paths import ROOT
from diamond.compiler.optimizers.muon.optimizer import muon
from diamond.compiler.plan.roles import format_path, list_dims, make_role_finder
from diamond.compiler.step.task import Params
from diamond.runtime.core.tasks.task import make_task

SCHEME = ROOT / "benchmarks/thin_links/frontier/schemes/ddp.diamond"
PAIRS = 11


def main() -> None:
    """Prints the processor time of compiling each update, and of running them."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    task = make_task(diamond.load(SCHEME))
    rng = np.random.default_rng(0)
    params = jax.tree.map(
        lambda x: jax.device_put(rng.normal(size=x.shape).astype(x.dtype)),
        task.abstract_params(),
    )
    find_role = make_role_finder({}, list_dims(task.dims))

    def find_numbers(keys: tuple[Any, ...], x: jax.Array) -> Any:
        role = find_role(format_path(keys), x.ndim)
        numbers = optax.contrib.MuonDimensionNumbers(role.inputs, role.outputs)
        return numbers if role.kind == "matrix" else None

    matrices = functools.partial(jax.tree.map_with_path, find_numbers)
    theirs = optax.contrib.muon(0.02, muon_weight_dimension_numbers=matrices)
    ratio = compared(
        _compile_update("ours", muon(0.02, find_role=find_role), params),
        _compile_update("optax's", theirs, params),
        pairs=PAIRS,
    )
    print(
        f"an update over optax's: {ratio.median:.2f} "
        f"({ratio.low:.2f} to {ratio.high:.2f}), "
        f"{ratio.ours * 1e3:.0f} ms against {ratio.theirs * 1e3:.0f} ms"
    )


def _compile_update(
    name: str, optimizer: optax.GradientTransformation, params: Params
) -> Callable[[], float]:
    """Returns a function that runs one update and says how long it took."""
    arguments = params, jax.jit(optimizer.init)(params), params
    start = time.process_time()
    update = jax.jit(optimizer.update).lower(*arguments).compile()
    print(f"compiling {name}: {time.process_time() - start:.1f} s")

    def run() -> float:
        start = time.process_time()
        jax.block_until_ready(update(*arguments))
        return time.process_time() - start

    return run


if __name__ == "__main__":
    main()
