"""Implements Muon, an optimizer that orthogonalizes the momentum of each matrix.

`optimizer.py` updates the hidden matrices with Muon and all other parameters with
AdamW, and `newton_schulz.py` does the orthogonalization. Start reading at the former.
"""
