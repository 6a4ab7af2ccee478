"""Plans a pipeline whose stages are sites, so that no machine holds the whole model.

Site i runs stage i of the pipeline on the outermost axis, with the steps of
`actors/stages/`. A message between two stages, a `StageMessage`, goes through the
coordinator unless it has a direct route (`neighbors.py`). If the pipeline has replicas,
site r S + s runs stage s of S in replica r.

Start reading at `spec.py`. Both ends derive the following from it:

1. The sites with data (`readers.py`) describe it, and all plan with that description
   (`batches.py`). `budget.py` tells what evaluating its held-out examples costs.
   Under `--change`, they describe it again (`new_data.py`).
2. Each step and evaluation calls for certain messages (`message_schedule.py`), and for
   exchanges among the replicas of a stage (`exchanges.py`). Both ends refuse all else.
3. Each site checks that its stage fits (`capacity.py`), and agrees to what will leave
   it (`disclosure/stages.py`).
4. After a fine-tuning, each site gets the arrays that `adapters.py` lists.

A stage's saved arrays travel in the form of `copies/packing.py`.
"""
