"""Gives what an earlier release stored its meaning in today's terms.

Only this folder knows the earlier formats. Its migrations work in memory, when a file
is read. They write nothing, so a kill loses nothing, and the next checkpoint is simply
one of today's format.

`runs.py` finds the format in which a run began, and what follows for its scheme and its
readers. `metadata.py` migrates what a checkpoint says of its run, and `muon_moments.py`
and `gained_parameters.py` migrate its arrays. The other files each serve one kind of
stored file or of data.

A run directory has had these formats:

    2   a table's `reading` in `inputs.json`, and frozen parameters stored only once
    3   `imported/`, the flow of a table's rows, and more results of a regression
    4   logs of a bucket in pieces, no list of a private run's files, and blocks of a
        pipeline that may be separate
    5   frozen parameters that are left to the pretrained model, and the run's place
    6   digests of the user's code
    7   padded shards, the states of loaders, and blocks that are no plain list
    8   other defaults of the scheme, an `inputs_id`, and the roles of arrays

An imported folder of format 1 names no blocks and no labels, and a `pretrained.json` of
format 1 has no digests by BLAKE3. Both are read as they are.
"""
