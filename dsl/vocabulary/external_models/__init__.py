"""Describes pretrained models from other libraries, without importing those libraries.

Such a model gets into a `.diamond` file in one of two ways. If the built-in transformer
can express it, `hugging_face.py` converts its `config.json` to that model's settings,
and `hugging_face_keys.py` knows the keys of each architecture. Start reading there. Any
other model is converted by `diamondc import`, and `imported.py` has the term that names
the resulting folder. `names.py` reads the name of either kind on the Hugging Face Hub.
"""
