"""Chooses the settings that a user has left as `auto`, for `diamondc plan`.

Each `auto` in a `.diamond` file is a *hole*, and a *candidate* has a value for every
hole. The best one reaches the loss of synchronous training with the least predicted
time, money or memory (`goals.py`). Start with `planner.py`, which takes these steps:

1. `decisions.py` groups the holes into decisions, and lists the options of each.
2. `calibration.py` looks up the device's speeds, or has `probes.py` measure them.
3. `search.py` settles one decision after the other, and `candidates.py` predicts the
   cost of each option. Communicating less often or less exactly may cost extra steps,
   which `priors.py` estimates from stored measurements (`priors_table.py`).
   `published.py` replaces that estimate for a large run.
   `bounds.py` spares it the options that cannot win, and `tuning.py` proposes a
   pipeline's settings and `accumulate`. `cut_bits.py` fits a pipeline's bits to its
   links, and `site_order.py` the order of its sites.
4. With `--measure`, `trial.py` and `step_ratio.py` count those steps instead, by
   training a small copy of the model.
5. `offers.py` searches again with a changed model, if that may help.

`report.py` and `chart.py` then show the choice, and `reasons.py` says why the
alternatives lose.
"""
