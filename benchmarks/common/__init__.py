"""What several benchmarks share: ratios, paths, and simulated hosts and links."""
