"""The coordinator of a served run, or `diamondc serve`. Start with `serve.py`."""
