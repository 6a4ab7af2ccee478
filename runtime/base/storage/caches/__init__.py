"""Caches data derived from a user's files, such as tokens or decoded images.

Start reading at `rule.py`, which says where a cache lies, who may read it and when it
is stale. An *entry* is one thing in a cache, such as the copy of one table, and its
*sources* are the files that it was made from. `entries.py` finds or makes an entry, and
`seals.py` notices damage to its files. `inventory.py` lists and deletes the entries of
all caches, except those that a process has marked through `marks.py`.
"""
