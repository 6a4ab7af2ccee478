"""Conversations as training data, with the loss only on the answers.

Start with `dataset.py`. `files.py` reads conversations in their several layouts, and
`template.py` turns each into text. A template is a program that comes with a model, so
it runs in the separate process of `sandbox.py`. `tokens.py` tokenizes the text into the
cache and marks the answers, and `dataset.py` packs the conversations into rows.
"""
