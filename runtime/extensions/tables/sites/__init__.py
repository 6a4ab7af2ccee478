"""Combines tables that are spread over several holders.

*Sites* have different rows with the same columns. Each tells the others a *scan*, which
has the names and statistics of its columns (`tables/scans.py`).

1. `agreement.py` makes the scans and merges them, so that all sites scale and encode
   their rows alike. Start reading there.
2. `comparison.py` then looks for columns that mean something else at one site, before
   training begins. It uses the measures of `profile.py` and the rules of `meanings.py`.

Under masked sums, which reveal only totals over all sites, `moments.py` turns the
statistics into numbers that can be added up.

*Parties* have different columns of the same rows, and `join.py` joins their tables by a
key.
"""
