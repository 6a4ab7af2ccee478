"""Provides what every run needs: data, a model, the training loop and checkpoints.

The core imports no extension. It defines interfaces, and `assembly/` supplies the
implementations that a run needs. Start reading at `training/loop.py`.
"""
