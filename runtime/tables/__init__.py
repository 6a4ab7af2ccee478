"""Tables as training data: from Parquet, CSV, Excel and other files to examples.

Start with `open.py`, which takes a table through these stages:

1. `files/` opens the files as blocks of rows, and decides how each column is read.
2. `rows/` chooses the columns and the rows to use, and computes their statistics.
3. If sites have files of their own, they exchange those statistics as the *scans* of
   `scans.py`, and `sites/` compares and merges them.
4. `rows/` encodes the rows as examples, in memory or as a stream.

`description.py` applies a site's description of its own names, codes and units.
`values.py` and `wildcards.py` find the values and the columns that a scheme names.
"""
