"""The training loop and its setup, checkpointing, logging and run directory."""
