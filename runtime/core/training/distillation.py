"""Distills a trained ensemble into a single student model.

With member logits f_k, student logits s, labels y, weight w and temperature T:

    z = log(mean_k softmax(f_k))
    L = (1 - w) CE(y, s) + w T^2 KL(softmax(z / T) || softmax(s / T))

T > 1 emphasizes unlikely classes, and the factor T^2 keeps the gradient's scale
independent of T. The student is trained with plain data parallelism on the ensemble's
mesh. Every device holds all members and computes z for its shard of the batch, so only
gradients are communicated.

References: G. Hinton, O. Vinyals and J. Dean, "Distilling the knowledge in a neural
network", arXiv 1503.02531, 2015.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from diamond.compiler.parallelism.ensemble import average_predictions
from diamond.compiler.program.batches import put_global_array
from diamond.compiler.program.build import build_program
from diamond.compiler.program.program import Program
from diamond.compiler.step.task import Batch, Params, Task, refuse_pipeline_parts
from diamond.dsl.vocabulary import Distill, Scheme
from diamond.dsl.vocabulary.scheme import student_of
from diamond.runtime.core.data import Dataset
from diamond.runtime.core.reference import ReferenceEngine
from diamond.runtime.core.reference.ensemble import predict_ensemble
from diamond.runtime.core.tasks.task import make_task
from diamond.runtime.core.training.engine import Engine, Evaluation, Outputs

TEACHER_KEY = "members"  # Batch key under which the loss receives z.


@dataclass
class Student(Engine):
    """Adds the teacher logits z to each training batch.

    Attributes:
        trainer: Trains with the distillation loss, on batches that include z.
        evaluator: Evaluates against the true labels, on batches without z.
        teacher_logits: Computes z, of shape `[examples, ..., classes]`, for a batch.
    """

    trainer: Program | ReferenceEngine
    evaluator: Program | ReferenceEngine
    teacher_logits: Callable[[Mapping[str, Any]], Any]

    def init(self, key: jax.Array) -> Any:
        return self.trainer.init(key)

    def is_compiled(self, state: Any) -> bool:
        return self.trainer.is_compiled(state)

    def step(self, state: Any, batch: Mapping[str, Any]) -> tuple[Any, Outputs]:
        labelled = {**batch, TEACHER_KEY: self.teacher_logits(batch)}
        return self.trainer.step(state, labelled)

    def evaluate(self, state: Any, examples: Mapping[str, Any]) -> Evaluation:
        return Evaluation(self.evaluator.evaluate(state, dict(examples)))


def compile_student(
    scheme: Scheme,
    teacher_task: Task,
    member_params: Params,
    data: Dataset,
    devices: Sequence[jax.Device] | None = None,
) -> Student:
    """Builds a student that trains and evaluates on a device mesh.

    Args:
        scheme: The ensemble's training configuration. Must have a `distill` block.
        teacher_task: The task on which the ensemble was trained.
        member_params: Trained parameters on the host, with leaves `[members, ...]`.
        data: The dataset, which determines the batch shapes.
        devices: Devices for the mesh. Defaults to JAX's devices.
    """
    student_scheme = student_of(scheme)
    shapes = data.example_shapes()
    task = make_task(student_scheme, data)
    predictions = teacher_task.predictions
    assert predictions is not None and scheme.distill is not None

    def predict_teacher(member_params: Params, batch: Batch) -> Any:
        outputs = jax.vmap(predictions.predict, (0, None))(member_params, batch)
        return average_predictions(outputs, are_logits=True)

    logit_shapes = {TEACHER_KEY: jax.eval_shape(predict_teacher, member_params, shapes)}
    distillation = make_distillation_task(task, scheme.distill)
    trainer = build_program(
        student_scheme, distillation, shapes | logit_shapes, devices
    )
    # Held-out batches have no z, so evaluation needs a program with other input shapes.
    evaluator = build_program(student_scheme, task, shapes, devices)
    replicated = NamedSharding(trainer.mesh, PartitionSpec())
    member_params = jax.tree.map(
        lambda leaf: put_global_array(leaf, leaf.shape, replicated), member_params
    )
    # Produce z in the sharding that the step expects, so that it never leaves its
    # device.
    sharding = trainer.executables.batch_shardings[TEACHER_KEY]
    compiled_teacher = jax.jit(predict_teacher, out_shardings=sharding)
    student = Student(
        trainer,
        evaluator,
        lambda batch: compiled_teacher(member_params, dict(evaluator.shard(batch))),
    )
    student.rows = trainer.rows
    return student


def make_reference_student(
    scheme: Scheme, teacher_task: Task, member_params: Params, data: Dataset
) -> Student:
    """Like `compile_student`, on the NumPy reference engine used for verification."""
    student_scheme = student_of(scheme)
    num_members = len(jax.tree.leaves(member_params)[0])
    assert scheme.distill is not None
    task = make_distillation_task(make_task(student_scheme, data), scheme.distill)
    models = [jax.tree.map(itemgetter(k), member_params) for k in range(num_members)]
    engine = ReferenceEngine(student_scheme, task)
    return Student(
        engine, engine, lambda batch: predict_ensemble(teacher_task, models, batch)
    )


def make_distillation_task(task: Task, options: Distill) -> Task:
    """Replaces a task's loss with L, which reads z from `batch[TEACHER_KEY]`.

    Args:
        task: The student's ordinary task.
        options: The `distill` settings, which provide w and T.

    Raises:
        ValueError: If the model has state besides parameters, e.g. batch statistics.
    """
    if task.variables is not None:
        raise ValueError(
            "`distill` does not support a student with batch statistics, dropout or "
            "other non-parameter variables: choose a different `model` in `distill`"
        )
    predictions = task.predictions
    weight = options.weight
    assert predictions is not None

    def loss(params: Params, batch: Batch) -> jax.Array:
        logits = predictions.predict(params, batch)
        label_loss = jnp.mean(predictions.output_metrics(logits, batch)["loss"])
        divergences = compute_soft_kl(batch[TEACHER_KEY], logits, options.temperature)
        return (1 - weight) * label_loss + weight * jnp.mean(divergences)

    # The model-parallel variants would still compute the original loss, so drop them.
    return task._replace(
        loss=loss,
        sharded_loss=None,
        pipeline_parts=refuse_pipeline_parts,
        stage_blocks=(),
    )


def compute_soft_kl(
    teacher: jax.Array, student: jax.Array, temperature: float
) -> jax.Array:
    """Returns T^2 KL(softmax(z / T) || softmax(s / T)), of shape `[examples, ...]`.

    Args:
        teacher: Teacher logits z, `[examples, ..., classes]`.
        student: Student logits s, of the same shape.
        temperature: The softening temperature T > 0.

    Example:
        >>> logits = jnp.log(jnp.array([[0.25, 0.75]]))
        >>> compute_soft_kl(logits, logits, 2.0).tolist()
        [0.0]
    """
    log_p = jax.nn.log_softmax(teacher / temperature, axis=-1)
    log_q = jax.nn.log_softmax(student / temperature, axis=-1)
    return temperature**2 * jnp.sum(jnp.exp(log_p) * (log_p - log_q), axis=-1)
