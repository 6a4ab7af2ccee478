"""The product of a model's head, together with the loss of its logits."""
