"""NumPy references for communication patterns: all-reduce, server and gossip."""
