"""Trains with differential privacy: secret samples, their noise, and the budget.

A private run (DP-SGD) draws a secret random sample of its rows for every step, clips
each example's gradient, and adds Gaussian noise to their sum. The clipping and the
noise are compiled into the step, in `compiler/step/privacy/private.py`. This package
decides what the step is given, and makes sure that no more steps are taken than the
noise was calibrated for. A run passes through it in this order:

1. `fingerprints.py` merges the data's digests, so that none identifies a file or row.
   `rare_values.py` refuses a new run whose names or sizes would show a single row,
   and `known_values.py` says which columns a table must list for that.
2. `method.py` gives the step the shapes of a padded sample, and hides its loss.
3. `budget.py` books the run's epsilon and delta in the files of `ledger.py`, together
   with the words of `promise.py`, which tell the user what is protected.
   `units.py` checks that the data's examples are the units of that promise.
4. `accounting.py` finds how much noise keeps that promise over all steps, including the
   spare ones of `spare_steps.py`.
5. For each step, `budget.py` counts one more sample, and `sampling.py` draws it.

A site may also send its held-out metrics with noise, which `metrics.py` adds.

Start reading at `open_batches` in `budget.py`, which joins stages 3 to 5.
"""
