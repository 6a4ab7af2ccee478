"""Builds a `Task`: a model, loss and optimizer as pure, device-agnostic functions."""
