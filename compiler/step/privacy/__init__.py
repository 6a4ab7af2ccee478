"""The gradient of a differentially private step. Start with `private.py`.

It clips and sums the gradients of single examples (`example_gradients.py`), and adds
Gaussian noise from a secret key (`secret_noise.py`).
"""
