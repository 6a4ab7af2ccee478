"""Puts a run together from the core and from those extensions that it needs.

The core never imports an extension. This folder does, but only inside the function that
needs one, so training on the digits loads none of them.

Start with `session.py`, whose `open_session` turns a scheme into a *session*, which
holds the opened data and the model. A run is prepared in this order:

1. `run_storage.py` finds where the run and its data live: on a disk, or in a bucket.
   The commands call it before they open a session.
2. `data.py` opens the data, with the `Source` that `sources.py` has for its kind, and
   `loading.py` makes it ready for a run on several processes. Before that,
   `network_trust.py` keeps confidential data off an open network.
3. `models.py` builds the *task*, which is the model with its loss and optimizer, from a
   Flax module, a PyTorch module or an imported folder. `pretrained.py` compares the
   weights that it starts from with those of other processes and earlier starts.
4. `methods.py` chooses how a step learns: by gradients, private gradients or sums.

`run.py` then trains the session, after the checks of `preflight.py`. `estimates/`
predicts its time and memory without training it.
"""
