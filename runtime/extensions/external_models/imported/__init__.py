"""Converts PyTorch models to folders that train without PyTorch, and opens those.

The folder holds a model's graph of operators, its weights, and a description of the
inputs that it takes. To write one, `library_models.py` loads a model with
`transformers` or timm. `importing.py` then traces it, and checks the graph against the
original. `packing.py` lets a language model read several documents in one row, and
`router_ties.py` keeps rounding in a mixture's routers out of the check.
`comparison.py` makes that check block by block. Neither side holds the weights:
`weightless.py` lets PyTorch run without them, and `sliced_weights.py` reads them.
`attention_masks.py` gives a language model the built-in model's attention.

The weights stay in the published files, which `download.py` links and verifies.
`layout.py` makes the graph's tensors from them, by the recipes that
`library_layout.py` has found.

To train from one, `open.py` checks the folder and returns the model of `model.py`.
`folder.py` reads the folder's files, which may come from anywhere and are not trusted.
Start reading at `importing.py` for the first direction, and at `open.py` for the
second.
"""
