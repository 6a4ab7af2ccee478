"""Keeps runs and data in S3 or Google Cloud Storage, behind a copy on the local disk.

The rest of Diamond reads and writes ordinary files. This folder makes those files a
copy of a bucket. Start reading at `BucketCopy.hold` in `bucket_copy.py`, which takes a
run through these stages:

1. `lease.py` obtains the right to write, so that a run has one writer at a time.
2. `bucket_copy.py` downloads the logs and manifests. Shards follow when they are read.
3. `unsent.py` uploads the checkpoints that a killed run has left on this host.
4. `publisher.py` decides during training what the processes send next. `uploader.py`
   sends it, and `logs.py` cuts the logs into pieces so that only new lines travel.
5. At the end the copy is deleted, unless it has a checkpoint that the bucket lacks.

All requests go through `bucket.py`. It takes its connections from `clients.py`, and
`errors.py` tells it whether a failure will pass. `silence.py` warns if requests get no
answer. `data_cache.py` stands apart: it downloads the data and the pretrained weights
that a scheme names, except for large files of tokens, which `ranges.py` reads in place.
`folders.py` lets `diamondc tokenize` write to a bucket as it does to a disk.
"""
