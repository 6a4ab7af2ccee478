"""Turns tables in Parquet, CSV, Excel and other files into training examples.

The user's *scheme* declares a run, and its `data table` block gives the table's
*settings*: the files, the target column, the conditions on rows and so on. A *site* is
one holder of data, such as a hospital. Start with `open.py`, which takes a table
through these stages:

1. `files/` opens the files as blocks of rows, and decides how each column is read.
2. `rows/` chooses the columns and the rows to use, and computes their statistics.
3. If sites have files of their own, they exchange those statistics as the *scans* of
   `scans.py`, and `sites/` compares and merges them.
4. `rows/` encodes the rows as examples, in memory or as a stream.

`description.py` applies a site's description of its own names, codes and units.
`values.py` and `wildcards.py` find the values and the columns that a scheme names.

A table feeds either gradient descent or *learning by sums*
(`runtime/extensions/statistics/`), which fits statistical models such as regressions by
passes over all rows. For the latter a table is read in float64, and the code calls it
*exact*.
"""
