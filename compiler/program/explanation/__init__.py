"""Formats a plan as the report of `diamondc explain`. Start with `explain.py`."""
