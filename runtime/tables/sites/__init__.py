"""Tables that are spread over several holders.

*Sites* have different rows with the same columns. Start with `agreement.py`, which
merges their scans, so that all sites scale and encode their rows alike. Before that,
`comparison.py` looks for columns that mean other things at one site, by the measures of
`profile.py` and the rules of `meanings.py`. Under masked sums, only the totals of
`moments.py` are known. *Parties* have different columns of the same rows, and
`join.py` joins their tables by a key.
"""
