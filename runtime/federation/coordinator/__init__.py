"""Serves a run to sites: admits them, leads their rounds, and hands out the model.

Start reading at `serve_sites` in `serve.py`, which takes a run through these stages:

1. `reception.py` greets each site, and checks and decodes all its messages. `guest.py`
   has the state of one connection. `questions.py` gathers the descriptions of the
   sites' data, and `doubts.py` warns of what may be wrong with their tables.
2. `transport.py` connects the sites to the `RoundCoordinator` of `actors/rounds/`,
   which leads the rounds. `backlog.py` holds the uploads of the faster sites, and
   `mean_log.py` keeps the latest means, from which a returning site catches up.
   `evaluations.py` averages the sites' metrics, and `checkpoint_timer.py` says when
   they save if the scheme does not.
3. `handover.py` obtains the final model from a site, and gives it to those without it.

`serving.py` puts the classes of `../stages/` in their place if the sites are stages.
`changes.py` decides what happens when a site returns with other data, and `growth.py`
when the run gets more sites. `roster.py` publishes which sites are connected.
"""
