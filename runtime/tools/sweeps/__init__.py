"""Searches for good hyperparameters, for `diamondc sweep` and `diamond.sweep`.

A *scheme* is the user's declaration of a run, and its `vary` block lists the settings
to search. A *trial* trains with one choice of their values (`trial.py`). A *search* is
all trials of one scheme, and a *sweep* is one or more searches that share the devices.
Start with `run_sweep` in `run.py`, which repeats these steps:

1. `shares.py` chooses the search that trains next.
2. `search.py` resumes its paused trial, or starts one with values from `proposals.py`.
3. `slices.py` trains the trial for a limited time. `programs.py` lets it reuse the
   compiled program of an earlier trial.
4. `search.py` records the trial in a *journal*, from which a killed sweep resumes.

At the end, `standings.py` ranks the trials, and `report.py` and `chart.py` show them.
`privacy.py` adds up the privacy budget that they have spent.
"""
