"""Computes the gradient of a differentially private step (DP-SGD).

Start with `private.py`. It first clips and sums the gradients of single examples
(`example_gradients.py`), and then adds Gaussian noise that is drawn from a secret key
(`secret_noise.py`). `runtime/extensions/privacy/` samples the examples and keeps the
budget.
"""
