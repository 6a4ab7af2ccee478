"""Puts a run together from the core and from those applications that it needs.

A *scheme* is the user's declaration of a run. The core is the data, the tasks and the
training loop. The applications are tables, learning by sums, policies and privacy,
models from the Hugging Face hub, and cloud buckets. The core never imports them, so
this is the only folder below the commands that does, and only inside the function that
needs one. Training on the digits therefore loads none of them.

Start with `session.py`, whose `open_session` turns a scheme into a *session*, which
holds the opened data and the model. A run is prepared in this order:

1. `run_storage.py` finds where the run and its data live: on a disk, or in a bucket.
   The commands call it before they open a session.
2. `data.py` opens the data, with the `Source` that `sources.py` has for its kind, and
   `loading.py` makes it ready for a run on several processes.
3. `models.py` builds the *task*, which is the model with its loss and optimizer, from a
   Flax module, a PyTorch module or an imported folder. `pretrained.py` compares the
   weights that it starts from with those of other processes and earlier starts.
4. `methods.py` chooses how a step learns: by gradients, private gradients or sums.

`run.py` then trains the session, after the checks of `preflight.py`, and
`explanation.py` describes it for `diamondc explain`, and `stages.py` does so for stages
on hosts. Both begin with an `estimates/run.py`, for which `whole_run.py` prices the
run.
"""
