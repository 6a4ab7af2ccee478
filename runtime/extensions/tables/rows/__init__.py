"""Turns a table's blocks of rows into training examples.

`tables/open.py` calls these modules in the following order:

1. `layout.py` chooses the input and target columns.
2. `cohort.py` chooses the rows that meet the scheme's conditions, which `conditions.py`
   tests.
3. `stats.py` holds some rows out and computes the columns' statistics. `folds.py`
   merges values of categories, `known.py` puts those that the scheme states in their
   place, and `levels.py` orders them.
4. `examples.py` encodes each block. It uses `inputs.py` for the inputs,
   `text_column.py` for free text, and `roles.py` for events, offsets and clusters.
5. `stream.py` reads a table that is too large for memory on demand, in the shuffled
   order of `order.py`.

`doubts.py` warns of likely mistakes along the way. Start with `examples.py`, which
shows what the earlier stages are needed for.
"""
