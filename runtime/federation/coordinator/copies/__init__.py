"""Keeps a copy of what a pipeline's sites have trained, which outlives their disks.

Start reading at `keeper.py`, which decides what to collect and whom to supply.
`journeys.py` moves one parcel from or to a site, and `shelf.py` stores the copies as
ordinary checkpoints. `recut.py` lets a run go on from one with another cut, and
`last_parcels.py` collects the final model. `draft.py` keeps an unfinished copy.
"""
