"""What sweeps, populations and adaptive periods gain, and how often `compare` errs."""
