"""The costly operations of a model, each with several implementations.

Nothing here knows a scheme, or how a model is sharded.
"""
