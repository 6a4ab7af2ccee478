"""Estimates a run without training it: whether it fits, its time and its price.

Start with `estimate_run` in `run.py`, whose result `explain`, `plan`, `new` and a
site's consent print. Its arguments come from these modules:

* `calibration.py` looks up the speeds of a device. For this machine, it has `probes.py`
  and `own_step.py` measure them.
* `step.py` traces a replica that is one program, and `stages.py` a pipeline whose
  stages have hosts of their own. Both also say whether that fits in memory.
* `engines.py` chooses between the mesh engine and the actor engine.

`compiler/cost/` prices the steps. `whole_run.py` adds the evaluations, the checkpoints
and the transfer of the final model, by the rules of `shares.py`. `precision_gain.py`
tells a run in fp32 on a GPU what bf16 would gain.
"""
