"""The commands of `diamondc`, with one module for each.

`cli/command.py` imports only the one that is called. A module declares its options at
the top, and imports JAX only inside its function, so that `--help` answers at once.
"""
