"""Opens a table's files as blocks of rows, in which each column has one type.

Start with `reading.py`. It has `source.py` open the files, which `formats.py` reads if
they are Parquet or Arrow, and `foreign.py` if they are those of Excel or a statistics
program. For text, `dialect.py` detects the separator and the header, `text.py` parses
the rows, and `convert.py` caches a large file as Arrow. `names.py` then gives the
columns the scheme's names, `forms.py` chooses such things as the decimal mark, and
`cells.py` converts the text. Later stages get NumPy arrays through `columns.py`.
"""
