"""Implements a site that trains a whole replica (data parallelism).

Start reading at `replica.py`. `setup.py` opens the site's data and plans the run,
`duties.py` gives the training loop its data and checkpoints, and `final_model.py` ends
the run. `links.py` stacks the layers of the site's link, among them `guard.py`,
`catch_up.py` and `masking.py`.
"""
