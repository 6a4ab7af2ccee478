"""Defines the value that `diamond.run` returns.

A result holds metrics and the path of the final checkpoint, but no parameters, so
keeping it does not keep the training state in device memory. `load_model` reads the
trained model back from disk on demand.
"""

from dataclasses import InitVar, dataclass, field, fields, replace
from pathlib import Path
from typing import Any

import jax
from flax import nnx

from diamond.compiler.backend.compat import suspend_user_mesh
from diamond.compiler.program.program import Program
from diamond.runtime.core.models.array_trees import unwrap_arrays, wrap_arrays
from diamond.runtime.core.models.layers import read_stored
from diamond.runtime.core.models.mixture import lift_capacity
from diamond.runtime.core.training.saving.program_reader import ProgramReader
from diamond.runtime.core.training.saving.saved_weights import read_weights
from diamond.runtime.devices import keep_precision, resume_precision, set_precision


@dataclass(frozen=True)
class TrainingResult:
    """Summary of a finished training run.

    Attributes:
        steps: Total steps taken, including any before the run was resumed.
        loss: Mean training loss over the last logging interval, or None if unknown.
        metrics: Held-out metrics at the final step, even if an earlier step was better.
            Empty if no data is held out.
        steps_per_second: Throughput of this invocation, excluding compilation,
            evaluation and checkpointing. None if no steps were left to take.
        checkpoint: Directory of the final checkpoint.
        best_step: Step selected by the training option `keep = best(...)`, or None. If
            set, `load_model`, `predict` and `export` use this step.
        best_metrics: Held-out metrics at `best_step`. Empty if that is None.
        student: Result of distilling an ensemble, if the run has a `distill` block.
        sites: Held-out metrics of each site in a federated run, otherwise empty.
        program: The compiled program. None for the reference engine and for a student.
            It belongs to this process, so `pickle` and `dataclasses.asdict` omit it.
        member: The best member of a population, at `best_step` or else at the end.
        schedule: The history of that member's hyperparameters: phases in order, each
            with `first_step`, `last_step`, `member`, and `numbers` by path.
    """

    steps: int
    loss: float | None
    metrics: dict[str, float]
    steps_per_second: float | None
    checkpoint: Path
    best_step: int | None = None
    best_metrics: dict[str, float] = field(default_factory=dict)
    student: TrainingResult | None = None
    sites: tuple[dict[str, float], ...] = ()
    program: InitVar[Program | None] = None
    member: int | None = None
    schedule: tuple[dict[str, Any], ...] = ()

    def __post_init__(self, program: Program | None) -> None:
        object.__setattr__(self, "program", program)

    def __getstate__(self) -> dict[str, Any]:
        return {each.name: getattr(self, each.name) for each in fields(self)}

    def __copy__(self) -> TrainingResult:
        return replace(self)  # Unlike `__getstate__`, this keeps the program.

    def load_model(self, member: int | None = None) -> Any:
        """Loads the model at `best_step`, or at the final step if that is None.

        A network that was trained with `precision = fp64` can compute only with JAX's
        64-bit types, so loading one turns them on for the process.

        Args:
            member: For an ensemble or a population, the index of the model to load.
                That of a population defaults to the best. For any other run, the index
                of a replica whose own model to load, in place of the replicas' mean.
                With `clients`, it is the number of a client.

        Returns:
            The model with its trained parameters, e.g. a Flax NNX module.

        Raises:
            ValueError: If `program` is None, as with `engine="reference"`.

        Example:
            >>> import tempfile, diamond, jax
            >>> scheme = diamond.Scheme(
            ...     "tiny",
            ...     diamond.Mlp(width=8),
            ...     diamond.Digits(),
            ...     diamond.Train(steps=2),
            ... )
            >>> result = diamond.run(scheme, tempfile.mkdtemp() + "/run")
            >>> result.load_model()(jax.numpy.zeros((1, 8, 8, 1))).shape
            (1, 10)
        """
        program: Program | None = vars(self).get("program")
        if program is None:
            raise ValueError(
                "`load_model` requires a result of `diamond.run` on the `mesh` engine, "
                "and not one that was pickled: use `diamond.restore`"
            )
        member = self.member if member is None else member
        resume_precision(program.scheme.train.precision)
        reader = ProgramReader(self.checkpoint.parent, program)
        step = self.steps if self.best_step is None else self.best_step
        if reader.matches(step, program.abstract_state):
            with keep_precision():
                set_precision(program.scheme.train.precision)
                with suspend_user_mesh():
                    state = reader.restore(step, program.abstract_state)
                return lift_capacity(program.model(state, member))
        # Settings have changed since that step, and with them the arrays of a state.
        model = wrap_arrays(program.model(program.init(jax.random.key(0)), member))
        tensors = read_weights(reader, step, member)
        for path, variable in nnx.to_flat_state(nnx.state(model)):
            if (name := ".".join(map(str, path))) in tensors:
                dtype = read_stored(variable).dtype  # A packed kernel stays packed.
                variable.set_raw_value(jax.numpy.asarray(tensors[name], dtype))
        return lift_capacity(unwrap_arrays(model))
