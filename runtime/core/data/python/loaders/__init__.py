"""Reads *loaders*: iterables with a state, as Grain, Hugging Face and torchdata have.

Start with `batches.py`, which numbers a loader's batches so that a run can ask for them
like those of any other dataset. It reads through `cursor.py`, which knows how each
library begins an epoch and restores a state, and `items.py` makes arrays of what it
yields. `states.py` writes a state as JSON, and `kinds.py` tells a loader from other
data. None of the libraries is imported.
"""
