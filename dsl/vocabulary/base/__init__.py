"""The means by which a term of the language is declared and its arguments are checked.

Start with `arguments.py`, which has the base class `Term` and the function `arg`.
"""
