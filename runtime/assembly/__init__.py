"""Puts a run together from the core and from those applications that its scheme needs.

The core is the data, the tasks and the training loop. The applications are tables,
learning by sums, policies and privacy, the hub's models, and buckets. The core never
imports them, so this is the only folder below the commands that does, and only inside
the function that needs one. Training on the digits therefore loads none of them.

Start with `session.py`, whose `open_session` prepares a scheme in this order:

1. `homes.py` has found where the run and its data live: on a disk, or in a bucket.
2. `data.py` opens the data, with the `Source` that `sources.py` has for its kind, and
   `loading.py` makes it ready for a run on several processes.
3. `models.py` builds the task, from a Flax module, a PyTorch module or a folder.
4. `methods.py` chooses how a step learns: by gradients, private gradients or sums.

`run.py` then trains the session, after the checks of `preflight.py`, and
`explanation.py` describes it for `diamondc explain`.
"""
