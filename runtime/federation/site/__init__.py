"""A site of a served run: what `diamondc join` does. Start with `join.py`."""
