"""Data that is spread over sites, each of which trains only on its own examples.

Start with `dataset.py`, which joins the sites' datasets into one. The sites get their
examples in one of two ways. Either `partition.py` deals out one dataset, or each site
reads files of its own. Such sites first agree on their classes and their tokenizer
(`encodings.py`), and then tell each other their counts and shapes (`summaries.py`),
with the rows that they have left out (`flow.py`).
"""
