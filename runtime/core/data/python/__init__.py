"""The data that a Python program supplies through `diamond.dataset`.

Start with `user_data.py`, which has that function. It reads examples by their numbers
(`user_rows.py`), converts and pads them to arrays (`user_arrays.py`), and returns a
dataset whose batches have the structure that the user gave them (`user_datasets.py`).
Data that can only be iterated over is read through `loaders/`.
"""
