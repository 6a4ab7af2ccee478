"""Shows how a training run is going, as a status and as charts.

A run writes its logs and checkpoints into a *run directory*. This folder reads that
directory without taking a lock, so it works while the run trains, also from another
host. Start with `status.py`, which works out a run's state for `diamondc status`. For
`diamondc plot`, `curves.py` reads a metric from the log, and `plot.py` draws it.
`plot.py` also sets the style of all other charts. For a served pipeline, `group.py`
finds who sets the pace, and `group_text.py` words that.

Two modules stand apart. `comparison_chart.py` draws for `diamondc compare`, and
`tensorboard.py` is called during training, to write the metrics for TensorBoard.
"""
