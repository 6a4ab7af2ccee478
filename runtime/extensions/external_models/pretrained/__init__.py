"""Starts a model from pretrained weights, and writes weights back for Hugging Face.

Start with `start.py`, which fits a file's tensors to any model. `slots.py` then loads
each device's shard of them. For the built-in `transformer`, `hugging_face.py` first
converts the tensors, by the names and layouts in `hugging_face_params.py`.
`pretrained_files.py` keeps the model's tokenizer and configuration with the run, so
that an export can include them. `digests.py` tells whether two copies of the weights
are equal, and `pins.py` remembers those of a run. `shards.py` says which files hold a
parameter, and `omitted.py` completes a checkpoint that has only what was trained.
`fetching.py` gets the files of a model that the scheme names as on the Hub.
`rounding.py` notices weights whose tuning would not survive in few bits, and
`start_files.py` adapters that were tuned with another tokenizer or chat template.
"""
