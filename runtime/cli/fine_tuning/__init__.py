"""Writes the project of `diamondc new --model`, which fine-tunes a model with LoRA.

`project.py` gathers the model's small files (`model.py`) and the conversations, and is
the place to start. `job.py` has the settings of the scheme. `length.py` derives some
from the data, `fit.py` adapts others to the cards of `site_machines.py`, and
`summary.py` tells the outcome. `names.py` reads the names that people paste, and
`adapters.py` the folder of `--start`.
"""
