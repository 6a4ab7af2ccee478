"""Turns a table's blocks of rows into training examples.

`tables/open.py` calls these modules in the following order. `layout.py` chooses the
input and target columns, and `cohort.py` the rows that meet the scheme's conditions.
`stats.py` holds some rows out and computes the columns' statistics, whose categories
`folds.py` merges and `levels.py` orders. `examples.py` then encodes each block, with
`inputs.py` for the inputs. A table that is too large for memory is shuffled and read on
demand by `stream.py`.
"""
