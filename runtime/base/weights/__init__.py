"""Reads and writes the files of weights, without knowing any model.

`safetensors.py` has the format. `lazy.py` has arrays that read or compute their values
only when they are sliced, so that no process needs to hold a whole model, whether it
loads or exports one. `downloads.py` opens quantized files as the lazy arrays of
`quantized.py`.
"""
