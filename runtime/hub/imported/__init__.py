"""The folder that `diamondc import` writes, from which a model trains without PyTorch.

To write one, `library_models.py` loads a model with `transformers` or timm, and
`importing.py` traces it and checks the graph against the original. To train from one,
start with `open.py`, which checks the folder and returns the factory of `model.py`.
`folder.py` reads the folder's files, which may come from anywhere and are not trusted.
"""
