"""Trains and times models of real sizes on one GPU."""
