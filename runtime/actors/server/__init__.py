"""Training with a parameter server, to which members push gradients."""
