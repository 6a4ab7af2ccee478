"""Checks and adapts the model, loss and metrics that a user writes in Python.

Start with `user_parts.py`, which builds their task. `user_loss.py` finds out by trying
whether a loss can be computed on parts of a batch (`decomposition.py`), and
`user_evaluation.py` then decides how it is evaluated, with any of `user_metrics.py`.
`section_parts.py` cuts a user's model into the stages of a pipeline.
`own_code.py` and `digests.py` recognize the code by what it computes.
"""
