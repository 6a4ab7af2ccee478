"""Persists the state of the coordinator and the sites, and decides how a run resumes.

Start reading at `record.py`, which has the coordinator's record and a site's file. Each
site keeps a backup of the record (`record_backup.py`) beside its own checkpoints
(`site_store.py`). `timeline.py` says which of two records is the later, and
`results.py` converts a finished run's result.

These files decide what a restart may change:

    saved_work.py   whether saved steps may be given up, with `accepted_losses.py`
    changes.py      a site that comes late, or returns with other data
    growth.py       more sites, or other settings
    former_best.py  the best step from before other data or another loss
    row_length.py   another `context` of a language model
    cuts.py         other blocks in the stages of a pipeline
    branches.py     a start from another run's checkpoint
"""
