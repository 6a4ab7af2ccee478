"""Compiles one member of the outermost replica axis as a standalone program."""
