"""`diamondc serve` and `join` on simulated hosts that share nothing but a network."""
