"""Holds the code that the coordinator and the sites share under data parallelism.

Start reading at `spec.py`, from which `expectations.py` predicts a site's messages. In
each round, the sites exchange their updates through the coordinator (`relay.py`). An
update travels in pieces (`pieces.py`), and those of a site that is ahead wait in a
`backlog.py`. `masks/` hides each site's values from the coordinator.

`model_store.py` keeps their checkpoints, `drift.py` notices replicas that differ, and
`link_bytes.py` estimates a site's traffic.
"""
