"""Training over thin links: two contests with PyTorch, and what crosses a link."""
