"""Implements a site that trains one stage of a pipeline.

Start reading at `stage.py`. `duties.py` gives the training loop its batches and its
checkpoints. `links.py` stacks the layers of the site's link, among them
`step_times.py`, `guard.py` and `routes.py`.
"""
