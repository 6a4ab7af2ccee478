"""Distillation: one student learns the mean prediction of an ensemble's members.

    z = log of the mean over the members of softmax(f(x_k))    once a step, of the batch
    L = (1 - w) CE(y, s) + w T^2 KL(softmax(z / T) || softmax(s / T))

with s the student's logits. A temperature T above 1 gives more weight to classes that
are less likely, and T^2 keeps the scale of the gradient. All devices of the mesh train
the student as replicas, each with its share of the batch and with all members. They
average gradients, and send nothing else.

References: G. Hinton, O. Vinyals and J. Dean, "Distilling the knowledge in a neural
network", arXiv 1503.02531, 2015.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, PartitionSpec

from diamond.compiler.parallelism.ensemble import average_predictions
from diamond.compiler.program.batches import put_global_array
from diamond.compiler.program.build import build_program
from diamond.compiler.step.task import Batch, Params, Predictions, Task
from diamond.dsl.vocabulary import Distill, Scheme
from diamond.dsl.vocabulary.scheme import student_of
from diamond.runtime.data import Dataset
from diamond.runtime.processes.arrays import gather_to_host
from diamond.runtime.reference import ReferenceEngine
from diamond.runtime.reference.ensemble import predict_ensemble
from diamond.runtime.tasks.task import make_task
from diamond.runtime.training.engine import Engine

TEACHER_LOGITS = "members"  # the name of z in a batch


@dataclass(frozen=True, slots=True)
class Student:
    """The engine of a student, which adds the members' predictions to each batch.

    Attributes:
        engine: Takes the steps, on batches with z.
        evaluator: Evaluates against the targets, on batches without z.
        label: Batch -> z.
    """

    engine: Engine
    evaluator: Engine
    label: Callable[[Mapping[str, Any]], Any]

    def init(self, key: jax.Array) -> Any:
        """Returns the state before the first step."""
        return self.engine.init(key)

    def step(
        self, state: Any, batch: Mapping[str, Any]
    ) -> tuple[Any, Mapping[str, Any]]:
        """Returns the next state and `loss`, an array with one loss a member."""
        return self.engine.step(state, {**batch, TEACHER_LOGITS: self.label(batch)})

    def evaluate(self, state: Any, data: Mapping[str, Any]) -> dict[str, float]:
        """Returns metrics over any number of examples, against their targets."""
        return self.evaluator.evaluate(state, dict(data))

    def evaluate_parts(
        self, state: Any, data: Mapping[str, Any], parts: Sequence[Any]
    ) -> list[dict[str, float]]:
        """Returns metrics over examples, and then over parts, given by indices."""
        return self.evaluator.evaluate_parts(state, dict(data), parts)

    def is_compiled(self, state: Any) -> bool:
        """Whether the next step runs without compiling first."""
        return self.engine.is_compiled(state)


def compile_student(
    scheme: Scheme,
    teachers: Task,
    members: Params,
    data: Dataset,
    devices: Sequence[jax.Device] | None = None,
) -> Student:
    """Compiles the programs that train and evaluate a student on a mesh.

    Args:
        scheme: The scheme of the ensemble, with `distill`.
        teachers: The task of the ensemble's members.
        members: The members' parameters, with a leading dim of members.
        data: The data.
        devices: The devices of the mesh; those of jax by default.
    """
    student, shapes = student_of(scheme), data.example_shapes()
    task, predictions = make_task(student, data), _predictions(teachers)

    def label(members: Params, batch: Batch) -> jax.Array:
        outputs = jax.vmap(predictions.predict, (0, None))(members, batch)
        return average_predictions(outputs, True)

    labels = {TEACHER_LOGITS: jax.eval_shape(label, members, shapes)}
    distillation = make_distillation_task(task, _distill_term(scheme))
    trainer = build_program(student, distillation, shapes | labels, devices)
    evaluator = build_program(student, task, shapes, devices)
    replicated = NamedSharding(trainer.mesh, PartitionSpec())
    members = jax.tree.map(
        lambda leaf: put_global_array(leaf, leaf.shape, replicated), members
    )
    sharding = trainer.executables.batch_shardings[TEACHER_LOGITS]
    compiled_label = jax.jit(label, out_shardings=sharding)
    return Student(
        trainer,
        evaluator,
        lambda batch: compiled_label(members, dict(evaluator.shard(batch))),
    )


def make_reference_student(
    scheme: Scheme, teachers: Task, members: Params, data: Dataset
) -> Student:
    """Returns a student on the reference engine; see `compile_student`."""
    student, num_members = student_of(scheme), len(jax.tree.leaves(members)[0])
    task = make_distillation_task(make_task(student, data), _distill_term(scheme))
    models = [jax.tree.map(lambda x, k=k: x[k], members) for k in range(num_members)]
    engine = ReferenceEngine(student, task)
    return Student(
        engine, engine, lambda batch: predict_ensemble(teachers, models, batch)
    )


def make_distillation_task(task: Task, term: Distill) -> Task:
    """Returns a task with the loss of distillation, which takes batches with z.

    Raises:
        ValueError: If the student has batch statistics, dropout or the like.
    """
    if task.variables is not None:
        raise ValueError(
            "`distill` trains a student on whole predictions, and this one has batch "
            "statistics, dropout or other variables beside its parameters: name "
            "another `model` in `distill`"
        )
    predictions, weight = _predictions(task), term.weight

    def loss(params: Params, batch: Batch) -> jax.Array:
        logits = predictions.predict(params, batch)
        target_loss = jnp.mean(predictions.output_metrics(logits, batch)["loss"])
        divergences = divergence(batch[TEACHER_LOGITS], logits, term.temperature)
        return (1 - weight) * target_loss + weight * jnp.mean(divergences)

    return task._replace(loss=loss, sharded_loss=None, pipeline_parts=None)


def divergence(teacher: jax.Array, student: jax.Array, temperature: float) -> jax.Array:
    """Returns T^2 KL(softmax(z / T) || softmax(s / T)), `[examples, ...]`.

    Args:
        teacher: z, `[examples, ..., classes]`.
        student: s, likewise.
        temperature: T.

    Example:
        >>> logits = jnp.log(jnp.array([[0.25, 0.75]]))
        >>> divergence(logits, logits, 2.0).tolist()
        [0.0]
    """
    log_p = jax.nn.log_softmax(teacher / temperature, axis=-1)
    log_q = jax.nn.log_softmax(student / temperature, axis=-1)
    return temperature**2 * jnp.sum(jnp.exp(log_p) * (log_p - log_q), axis=-1)


def gather_members(engine: Engine, state: Any) -> Params:
    """Returns the parameters of an ensemble's members on the host, stacked."""
    if isinstance(engine, ReferenceEngine):
        return jax.tree.map(lambda *leaves: np.stack(leaves), *engine.models(state))
    consolidate = engine.executables.consolidate  # type: ignore[attr-defined]
    params: Params = gather_to_host(consolidate(state))
    return params


def _predictions(task: Task) -> Predictions:
    assert task.predictions is not None
    return task.predictions


def _distill_term(scheme: Scheme) -> Distill:
    assert scheme.distill is not None
    return scheme.distill
