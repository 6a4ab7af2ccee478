"""Enforces a site's policy, and tells the site what a run will send.

A *site* is one holder of data, such as a hospital, that trains a model together with
others. Its *policy* limits the data that a run may use, and the bytes that it may send.
The *scheme*, which declares the run, may come from someone else. Every check therefore
runs at the site, before the thing that it guards is sent:

1. While the data is opened, `admission.py` checks its files, columns and numbers of
   rows. `limits.py` has the checks of any data, and `table_limits.py` those of tables.
2. If the model is fitted from sums over rows, as a regression is, `cells.py` checks
   that no sum singles out a few rows. `gaps.py` hides small counts of missing values.
3. Before the first step, `daily_limit.py` compares the planned traffic with the
   policy's total. `sent_bytes.py` adds what the evaluations will send.
4. During training, `daily_limit.py` reserves the next bytes in the file of `ledger.py`,
   and stops the run when a day's quota is used up.

`enforcement.py` starts stages 2 and 3. `disclosure.py` checks nothing: it lists for the
user what will leave the site. Start reading at `admission.py`. A policy's limit on
differential privacy is enforced in `privacy/budget.py`.
"""

from diamond.runtime.extensions.policy.disclosure import (
    describe_statistics as describe_statistics,
)
