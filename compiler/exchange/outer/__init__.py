"""Outer optimizers, which apply the replicas' mean displacement in local SGD."""
