"""Members that push gradients to a server, which has the only model."""
