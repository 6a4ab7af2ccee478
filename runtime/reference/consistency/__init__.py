"""NumPy references for consistency rules: what replicas exchange, and when."""
