"""Offloads training state to host memory, and runs a step layer by layer."""
