"""Legality rules for the strategies of parallelism, such as tensor, pipeline and ZeRO.

A *strategy* says what the devices along one mesh axis divide among themselves. Start
with `sharding.py`, which has the rules that the strategies share. `dims.py` checks the
names by which parameters are sharded, and each other module covers one strategy.
`dsl/legality/rules.py` sets the order in which the rules run, except that those of
`pipeline_module.py` wait until the user's model is built.
"""
