"""Learning by sums: the contract, the pass over the rows, and the models."""
