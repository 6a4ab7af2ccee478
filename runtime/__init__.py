"""Everything around a compiled program: data, models, training, checkpoints, CLI."""
