"""The memory and speed of models that are compiled or estimated, but never run."""
