"""Loads pretrained weights from safetensors files and writes trained weights."""
