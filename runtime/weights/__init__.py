"""Reads and writes the files of weights, without knowing any model.

`safetensors.py` has the format. `lazy.py` has arrays that read their values only when
they are sliced, so that no process needs to hold a whole model. `downloads.py` opens
quantized files as the lazy arrays of `quantized.py`. `deferred.py` serves the other
direction, in which trained weights are converted as they are written.
"""
