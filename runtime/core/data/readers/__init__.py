"""The readers of the core's kinds of data: digits, arrays and images.

`data/open.py` chooses among them. `digits.py` is the smallest, and a good start.
`arrays.py` reads NumPy's files, with `token_arrays.py` for those of language models.
`images.py` caches the pictures that `image_folders.py` finds and `pixels.py` decodes.
`records.py` and `streams.py` read the files of text and of conversations.
"""
