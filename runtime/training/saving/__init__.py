"""Connects the training loop with its run directory.

`run_directory.py` creates and locks the directory. `restorer.py` then gives the loop
its first state, which is new or that of a checkpoint, and `run_store.py` saves the
later ones in the background. After the run, `saved_weights.py` reads the model back.
Start reading at `restorer.py`. The files of a checkpoint are handled by `checkpoints/`.
"""
