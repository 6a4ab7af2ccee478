"""Reads and writes the files of a run safely, on disks that others may share.

Start reading at `run_layout.py`, which lists what a run directory holds. A run first
takes the directory's lock (`lock.py`). It then reads and writes through `files.py`,
which replaces a file atomically and follows no link that someone else has planted.
`untrusted_json.py` checks what was read, and `visibility.py` waits for a file that
another host has just created. `outputs.py` keeps commands from overwriting files that
are not theirs.

`event_log.py`, `sites.py` and `masks.py` each handle particular files of a run.
`bucket_paths.py` and `log_pieces.py` hold the little that all code must know of runs in
a bucket, whose transfers are in `buckets/`. `program_cache.py` keeps the programs that
commands compile, and `caches/` has the rule that all caches follow.
"""
