"""Says how much of a served run may go into checkpoints and copies.

`federation/` keeps to these rules, and `whole_run.py` predicts a run's time by them.
"""

# If the steps fill the link, a copy still gets this share of the bytes, and so ends.
COPY_SHARE = 0.02
# Beyond that share, a copy may delay a step's message by this long.
COPY_DELAY_SECONDS = 0.02
# The sites train for at least this long between two timed checkpoints.
SAVE_SECONDS = 60.0
# The sites train this many times as long as a checkpoint has taken before they write
# the next one.
TRAINING_PER_SAVE = 10
