"""Opens a table's files as blocks of rows, in which each column has one type.

Start with `open_table` in `reading.py`, which goes through these stages:

1. `source.py` finds the files and presents them as one list of blocks. `formats.py`
   reads Parquet and Arrow. `foreign.py` reads the files of Excel and of statistics
   programs, with the help of `foreign_process.py`.
2. For a text file, `dialect.py` detects the separator and the header, `text.py` parses
   the rows, and `convert.py` caches a large file as Arrow, in `parts.py`.
   `measurements.py` takes a shortcut for such a file's plain numbers.
3. `names.py` gives the columns the names that the scheme uses.
4. `forms.py` chooses how numbers and dates are written in each column.
5. Whenever a block is read, `translation.py` converts a site's own codes and units, and
   `cells.py` converts text to numbers, times or names. `follow_up.py` computes the days
   between two dates.

Later stages get NumPy arrays through `columns.py`, and smaller blocks through
`slabs.py`. `digests.py` recognizes files that were read before.
"""
