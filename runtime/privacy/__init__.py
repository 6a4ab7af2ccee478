"""Differential privacy around the step: secret samples, their noise, and the budget.

A private run (DP-SGD) draws a secret random sample of its rows for every step, clips
each example's gradient, and adds Gaussian noise to their sum. The clipping and the
noise are compiled into the step, in `compiler/step/privacy/private.py`. This package
decides what the step is given, and makes sure that no more steps are taken than the
noise was calibrated for. Start reading at `budget.open_batches`, which joins the parts:

    accounting   how much noise keeps `epsilon` and `delta` over a number of steps
    sampling     the secret samples, padded to a fixed shape, with the keys of the noise
    budget       the count of a run's samples, over all its restarts and rollbacks
    ledger       the files that keep this count, and a site's total over all its runs
    promise      the words in which every command tells the user what is protected
"""
