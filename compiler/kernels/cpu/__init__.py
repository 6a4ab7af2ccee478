"""What only makes steps faster on CPUs."""
