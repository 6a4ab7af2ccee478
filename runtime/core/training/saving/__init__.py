"""Connects the training of every engine with its run directory.

`run_directory.py` creates and locks the directory. `start.py` decides from which
checkpoint training goes on, and `restore.py` gives each host its state. To these,
`restorer.py` adds what a mesh needs, and `hosts.py` what a launcher does. With
`fit.py`, a launcher or a coordinator refuses new settings that no host could restore.
`run_store.py` saves the later states in the background, and `saved_weights.py` reads
the model back after the run. Start reading at `start.py`. The files of a checkpoint are
handled by `checkpoints/`, and `places.py` records in them how far the data is read.
"""
