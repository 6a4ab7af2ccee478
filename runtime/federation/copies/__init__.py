"""Moves the checkpoints of stages, so that a pipeline outlives the loss of any disk.

Each site saves only its own stage. The coordinator collects a *copy* of all stages in
the background, and supplies a site that lacks its stage from that copy or from another
replica. Start reading at `protocol.py`, which lists the messages of one transfer, and
at `packing.py`, which turns a checkpoint into its bytes and back.

From a site to the coordinator, a checkpoint passes through these files:

1. `collector.py` decides what to copy, and starts an `Upload` (`transfers.py`).
2. At the site, `site_link.py` checks the request, and `sender.py` sends the bytes on a
   thread of its own, at the rate that `send_window.py` allows.
3. They wait in the folder of `partial_copy.py` until all stages are whole.
4. `store.py` saves them as one ordinary checkpoint, through `model_writer.py`.

On the way back, `store.py` packs one stage, a `Download` sends it, and `site_link.py`
saves the state that `arrival.py` makes of it. `recut.py` lets a run go on from a copy
with other stages, and `fetched.py` reads a copy whose record is lost. At the end of a
fine-tuning, `adapters.py` gives every site what all have trained.
"""
