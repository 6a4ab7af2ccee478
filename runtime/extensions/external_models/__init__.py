"""Models that others have made: those of Hugging Face and timm, and PyTorch modules.

There are two ways to run such a model. The built-in `transformer` takes the weights of
the architectures that it knows (`pretrained/`). Any other model becomes a graph of
PyTorch's operators, which JAX runs (`graphs/`). `diamondc import` stores such a graph
in a folder (`imported/`), whereas a module from Python is traced when its run starts
(`front_ends.py` and `torch_parts.py`). `chats/` prepares conversations with the
template and the tokenizer of a model. `hub/` fetches a model from the Hub by its
name, and `file_names.py` says which of a model's files are ever taken.

`assembly/models.py` calls into this package, and is the place to start reading.
"""
