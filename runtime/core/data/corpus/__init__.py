"""Turns a corpus of any size into batches for next-token prediction (`data text`).

Start with `open.py`, which goes through these steps:

1. `sources.py` chooses the files.
   `documents.py` reads the documents of plain files and of files of records, and
   `encoder.py` turns them into tokens. `token_files.py` finds the tokens in files that
   another program has tokenized.
2. `store.py` does that work once for each shard of the corpus, and keeps the result on
   disk. `data chats` uses the same store. `first_start.py` warns if that takes long,
   and `cases.py` reports odd documents. `store_index.py` instead opens a store that
   `diamondc tokenize` has written.
3. `sequence.py` joins the stored pieces into one sequence, which is read on demand.
4. `dataset.py` cuts windows from such sequences, in the order of `order.py`, which
   mixes the streams of `stream.py`. `places.py` has them go on from a checkpoint.

Tokens in a bucket are opened by `remote_shards.py`, and fetched by `read_ahead.py`.
"""
