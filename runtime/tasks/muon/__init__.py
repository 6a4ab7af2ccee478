"""Muon: which parameters it gets, the optimizer, and its orthogonalization."""
