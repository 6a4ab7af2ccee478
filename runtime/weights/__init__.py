"""Loads pretrained weights from safetensors files, and writes trained weights.

A model from Hugging Face can be trained in two ways:

- The built-in `transformer` takes the weights of the architectures that it can express,
  such as Llama and GPT-2. `hugging_face.py` converts them in both directions, by the
  table of names in `hugging_face_params.py`. `pretrained_files.py` keeps the model's
  config and tokenizer for a later export.
- `diamondc import` converts other architectures to a folder with a graph of operators
  and the weights. `library_models.py` loads the model with its own library,
  `importing.py` writes the folder, and `imported.py` opens it for a run.

Both ways end in `start.py`, which matches the stored tensors with the model's
parameters and has each device read only its own shard. Start reading there.
`safetensors.py` reads and writes the files, and `lazy.py` stacks tensors without
reading them.
"""
