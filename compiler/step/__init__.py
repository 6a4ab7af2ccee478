"""Defines the training step of one device, and lowers it to `shard_map` over the mesh.

The inputs are a *task*, which is a model, a loss and an optimizer as pure functions
(`task.py`), and a *plan*, the compiler's intermediate representation. `context.py`
joins them, and `state.py` lays out the training state. Start with `member_step.py`,
which has the step itself:

1. `replica_gradient.py` computes the gradient of one replica, from the loss that
   `local_loss.py` selects. `accumulation.py` splits the batch into microbatches.
2. The replicas average their gradients, if that is due (`bound_exchanges.py`).
3. `clipping.py` clips the gradient, and the optimizer updates the parameters,
   unless `spikes.py` skips the step. One that needs whole parameters goes through
   `partitioned_optimizer.py`.
4. The replicas average their parameters, if that is due.

`lower.py` then wraps the step for `jax.jit`. Most other modules add one feature to the
step, such as frozen parameters (`frozen.py`) or differential privacy (`privacy/`).
"""
