"""Trains a pipeline whose stages are separate processes, or *members* (MPMD).

No member holds the whole model, and none waits for a common tick. Each computes a pass
as soon as the message for it has come, while other threads send and receive. As many
microbatches as it takes to cover the links' round trip are thus under way.

The coordinator and the members' loop are those of `../rounds/`.

1. `job.py` opens the scheme and cuts the model, and `member.py` compiles one stage.
2. `step.py` takes one step, and `evaluation.py` measures the held-out examples. Both
   write to the other stages through a `mailbox.py`.
3. `duties.py` gives a stage its data, and `saving.py` its part of the checkpoints.

`compiler/actors/stages/` has what a stage computes.
"""
