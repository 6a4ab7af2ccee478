"""Uses the model of a run for prediction, text generation and export."""
