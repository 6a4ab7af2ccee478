"""What both sides share: the scheme, its data, the initial weights, the rates.

PyTorch's side reads them all from the schemes of Diamond's, so that the two cannot
differ by an oversight.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

import diamond
from benchmarks.thin_links.frontier.torch_recipe import AdamW, Muon, Optimizer, SignSgd
from diamond.compiler.optimizers.build import build_schedule
from diamond.compiler.plan import Plan
from diamond.compiler.step.state import State
from diamond.compiler.step.task import Task
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.training import Call
from diamond.runtime.core.data import Batch, Dataset
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.tools.comparison.curves import Judge

SCHEMES = Path(__file__).parent / "schemes"
# Every so many windows of the held-out text judge a contender: 128 in all.
JUDGED = 4
OPTIMIZERS = {"adamw": AdamW, "muon": Muon, "sign_sgd": SignSgd}


class Contest(NamedTuple):
    """What is trained.

    Attributes:
        scheme: The scheme.
        model: Its model.
        data: Its data; rank r of n takes the r-th of n equal parts of each batch.
        task: Its task.
    """

    scheme: diamond.Scheme
    model: Transformer
    data: Dataset
    task: Task

    def initial(self) -> dict[str, Any]:
        """Returns the weights that a run of the scheme starts from, as NumPy arrays."""
        key = jax.random.key(self.scheme.train.seed)
        return jax.tree.map(np.asarray, jax.jit(self.task.init)(key))

    def judged(self) -> Batch:
        """Returns the held-out windows by which all contenders are judged."""
        return {name: value[::JUDGED] for name, value in self.data.held_out().items()}

    def stack_batches(self) -> Batch:
        """Returns the batches of all steps, in the smallest type that holds a token."""
        dtype = np.min_scalar_type(self.data.num_classes - 1)
        batches = [self.data.batch_at(step) for step in range(self.scheme.train.steps)]
        return {
            name: np.array([batch[name] for batch in batches], dtype)
            for name in batches[0]
        }

    def make_snapshot(self, plan: Plan) -> Callable[[State], Judge]:
        """Returns what copies this process's first replica, to be judged later.

        It reads the moving average if there is one, and needs no exchange.
        """
        loss, windows = jax.jit(self.task.loss), self.judged()

        def snapshot(state: State) -> Judge:
            params = state.params if state.average is None else state.average
            leaves, treedef = jax.tree.flatten(params)
            own = [
                np.array(leaf.addressable_data(0)).reshape(tensor.shape)
                for leaf, tensor in zip(leaves, plan.tensors, strict=True)
            ]
            return lambda: float(loss(treedef.unflatten(own), windows))

        return snapshot

    def optimizer(self) -> Optimizer:
        """Returns the settings of the optimizer.

        Raises:
            ValueError: If PyTorch's side lacks the optimizer or one of its arguments.
        """
        train = self.scheme.train
        name, settings = train.optimizer.name, dict(train.optimizer.arguments)
        if name not in OPTIMIZERS:
            raise ValueError(
                f"PyTorch's side has {', '.join(OPTIMIZERS)}, not `{name}`"
            )
        rate = settings.pop("learning_rate")
        for key, value in settings.items():
            if key not in OPTIMIZERS[name]._fields or isinstance(value, Call):
                raise ValueError(f"PyTorch's `{name}` cannot follow this `{key}`")
        if isinstance(rate, Call):
            rate = build_schedule(rate, train.steps)(np.arange(train.steps))
        rates = np.broadcast_to(rate, train.steps).tolist()
        return OPTIMIZERS[name](tuple(rates), **settings)


def scheme_of(name: str, overrides: Sequence[str] = ()) -> diamond.Scheme:
    """Returns a scheme of `schemes/`, with overrides as after `--set`."""
    return diamond.load(SCHEMES / f"{name}.diamond", overrides)


def open_contest(name: str = "ddp", overrides: Sequence[str] = ()) -> Contest:
    """Opens the contest for a contender; see `scheme_of`."""
    scheme = scheme_of(name, overrides)
    assert isinstance(scheme.model, Transformer)
    data = diamond.open_data(scheme)
    return Contest(scheme, scheme.model, data, make_task(scheme, data))
