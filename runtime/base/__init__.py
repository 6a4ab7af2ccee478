"""Deals with the machine: its files, processes, terminal and devices.

Nothing here knows a model or its data. `failures.py` and `devices.py` belong to this
layer too, and stand one level higher because their import paths are public.
"""
