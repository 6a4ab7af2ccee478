"""Reads from a trace of the loss what each array of a user's model is.

The libraries for models differ in their objects, but not in their traces.

    graph.py       turns a trace into one graph of values, through calls and loops
    parameters.py  follows each parameter's dims to where it meets the batch
    state.py       tells how the devices' values of a written variable become one
"""
