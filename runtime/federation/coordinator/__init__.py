"""Serves a run to sites: admits them, leads their rounds, and hands out the model.

Start reading at `serve_sites` in `serve.py`, which takes a run through these stages:

1. `reception.py` greets each site, and checks and decodes all its messages. `guest.py`
   has the state of one connection. `questions.py` gathers the descriptions of the
   sites' data, and `doubts.py` warns of what may be wrong with their tables.
2. `transport.py` connects the sites to the coordinator of `actors/rounds/`, and its
   three subclasses carry what replicas, masked sites and stages send each other.
   `mean_log.py` keeps the latest means, from which a returning site catches up.
   `evaluations.py` averages the sites' metrics, and `checkpoint_timer.py` says when
   they save by the clock. `stage_checkpoints.py` chooses where a pipeline starts.
3. `handover.py` fetches from the sites what `final_model.py` needs, and lets them go.

`port.py` keeps the port of a run that is served again.
If the run's record is lost, `rebuild.py` first recovers it from the sites.
`copies/` keeps a copy of a pipeline's stages, and collects its final model.
`serving.py` chooses once between what replicas and stages need, such as
`stage_questions.py`. `roster.py` publishes which sites are connected, and what
`group_watch.py` knows of stages. `base_pins.py` compares their pretrained weights.
`introductions.py` tells neighboring stages how to reach each other.
"""
