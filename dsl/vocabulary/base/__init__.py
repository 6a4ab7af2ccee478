"""Provides the means to declare a term of the language, and to check its arguments.

A *term* is a named choice with arguments, such as `local(every = 50)`. Start with
`arguments.py`, which has the base class `Term` and the function `arg`. When a term is
built, `type_hints.py` checks the type of each argument, and `constraints.py` its range.
For a `.diamond` file, `units.py` first converts a number such as `30 ms`, and
`check_value.py` words the errors. `entries.py` defines the rows by which
`dsl/vocabulary/registry.py` names the terms.
"""
