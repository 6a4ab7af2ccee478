"""Compares ways to train by what it takes them to reach one held-out quality.

`diamondc compare --to` trains each *scheme*, or training configuration, with several
seeds. Start with `measure_entries` in `measures.py`, which does this for each scheme:

1. `trials.py` asks for one training, a *trial*, for each seed. A finished one is read
   from a file (`journal.py`), under a digest of all that affects it (`identity.py`).
2. `curves.py` trains any other until it reaches the target, and counts the steps.
3. `measures.py` converts the steps to bytes, time and money with the cost model.
4. `intervals.py` gives confidence intervals over the seeds, and says whether the scheme
   is faster than the first.
"""
