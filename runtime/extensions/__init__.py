"""Has what only some runs need, such as tables, privacy or a pretrained model.

The core never imports these packages, and `assembly/` imports one only for a run that
uses it.
"""
