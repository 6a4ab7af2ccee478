"""Runs the training loop: it steps, evaluates, saves, resumes and stops.

A run passes through this folder in this order:

1. `session.py` holds the *scheme*, which is the user's declaration of the run, with its
   data and its model. `options.py` checks the devices against it, and `schedule.py`
   extracts the settings of the loop.
2. `stack.py` builds the *engine*, which takes the steps. `engine.py` defines its
   interface, and `backends.py` implements it for the compiled program and for the NumPy
   reference. `population.py` and `period_log.py` wrap it to act between steps.
3. `saving/` locks the run's directory, and restores the latest checkpoint.
4. `loop.py` takes the steps. `controller.py` tells it when to evaluate (`evaluation/`)
   and when to save. `loss_tracker.py` writes the losses to the log of `metrics.py`,
   with the rates of `throughput.py`, and `profiler.py` can trace a few steps.
5. After a loss that is not finite, the loop may roll back (`skipped_batches.py`). On a
   signal (`signals.py`) or a failure, all processes stop together (`stop_requests.py`).
6. The loop returns the summary of `result.py`. For a population, `lineage.py` adds the
   history of its best model. An ensemble may then train a student (`distillation.py`).

`trial.py` runs one training among many, as for a sweep. Start reading at `train` in
`loop.py`, which `assembly/run.py` calls.
"""
