"""Fetches a model from the Hugging Face Hub by its name, without importing JAX.

Start with `folder.py`, which fills an ordinary folder with the files that a machine
needs. `listing.py` has the size and the digest of each. `cache.py` downloads them into
the Hub's cache, and `records.py` keeps there what a start without the Hub has to know.
`client.py` makes the requests, `causes.py` explains their failures, and `retries.py`
waits between tries. `library.py` imports `huggingface_hub` for all of them.
"""
