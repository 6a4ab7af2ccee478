"""Builds a `Task`: a model, a loss and an optimizer as pure functions.

The compiler distributes a task over devices without knowing what it computes. Start
reading at `task.py`, which makes one from a *scheme*, the user's declaration of a run:

1. `built_in.py` prepares one of Diamond's own models, with the outputs that
   `targets.py` derives from the data. `user_code/` checks a model or loss that is
   written in Python.
2. `objective.py` gives any loss one form, with the casts of `precision.py`. The
   built-in losses are in `losses.py`, and the held-out metrics in `metrics.py`.
   `roles.py` completes the table of what each of the model's arrays is.
3. `block_use.py` finds out whether the model's repeated layers can run as a loop, and
   `block_search.py` finds those of a user's model. For a pipeline, `stages.py` cuts the
   model into parts, with the help of `loss_probe.py`.
4. `task_optimizer.py` builds the optimizer from `compiler/optimizers/` and
   `groups.py`. `varied.py` lets it read hyperparameters from its state.

`build_task.py` joins these parts. `tracing.py` inspects a model on the way, without
allocating its parameters. A model that learns by sums has no `Task` of this kind, and
`sums_contract.py` says what it provides instead.
"""
