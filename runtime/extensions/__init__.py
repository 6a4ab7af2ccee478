"""Holds the optional features, such as tabular data, privacy and pretrained models.

The core never imports these packages, and `assembly/` imports one only for a run that
uses it.
"""
