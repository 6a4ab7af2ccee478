"""What only reads a run: its status, its curves, charts and TensorBoard's files."""
