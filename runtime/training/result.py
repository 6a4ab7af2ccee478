"""The result of a run: figures, and the trained model."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from diamond.compiler.program.program import Program
from diamond.runtime.checkpoints import CheckpointReader


@dataclass(frozen=True, slots=True)
class TrainingResult:
    """What a finished training gives.

    Attributes:
        steps: Steps taken, over all starts.
        loss: Mean loss of the last record; None where there is none.
        metrics: Metrics of the last step, even where `keep` keeps a better one; empty
            where no data is held out.
        steps_per_second: Rate of this start, without compiling, evaluating and saving;
            None where it took no step.
        checkpoint: The folder of the final state.
        best_step: The step of the checkpoint that `keep` has kept, whose model
            `load_model`, `predict` and `export` take; None without it.
        best_metrics: Metrics of that step; empty without it.
        student: The result of the student of an ensemble, if there is one.
        sites: Metrics of the held-out examples of each site; empty without sites.
        program: The compiled program, if `diamond.run` trained with one.
    """

    steps: int
    loss: float | None
    metrics: dict[str, float]
    steps_per_second: float | None
    checkpoint: Path
    best_step: int | None = None
    best_metrics: dict[str, float] = field(default_factory=dict)
    student: "TrainingResult | None" = None
    sites: tuple[dict[str, float], ...] = ()
    program: Program | None = field(default=None, repr=False, compare=False)

    def load_model(self, member: int | None = None) -> Any:
        """Returns the trained model, such as an nnx module.

        It is the best one where `keep` of the scheme keeps that, and else the last.

        Args:
            member: The member of an ensemble.

        Raises:
            ValueError: If there is no program, as with the reference engine.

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
        if self.program is None:
            raise ValueError("only `diamond.run` with the engine `mesh` has a program")
        reader = CheckpointReader(self.checkpoint.parent)
        step = self.best_step or self.steps
        state = reader.restore(step, self.program.abstract_state)
        return self.program.model(state, member)
