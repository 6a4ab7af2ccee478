"""Computes once, on a stack, what a function computes alike for each of its rows.

Start reading at `merging.py`. It rewrites the graph of operations that `graph.py` makes
of a jaxpr, and `operations.py` has the new operations on stacks.
"""

from diamond.compiler.kernels.cpu.vectorize.merging import (
    vectorize_rows as vectorize_rows,
)
