"""Implements the coordinator for sites that are the stages of a pipeline.

1. `questions.py` takes the description of the data from the sites that have any, and
   `base_pins.py` compares the stages' pretrained weights.
2. `checkpoints.py` chooses the checkpoint from which all start, and follows each save.
3. `transport.py` relays what the stages send each other, unless `introductions.py` has
   given them direct routes. It also drives the collector of `copies/`.
4. `final_model.py` collects all stages of the result.

`group_watch.py` follows the sites for `diamondc status`, and `sampling.py` opens them
to `diamondc sample`.
"""
