"""Generates text through the stages of a served pipeline, for `diamondc sample`.

The tokenizer, the chat template and the loop over tokens stay in `sample`, which asks
the coordinator for one token at a time (`inference/served.py`). A request then passes:

1. `listener.py`, which takes it from a socket on the coordinator's machine.
2. `relay.py`, which has one replica pause, and leads the tokens from stage to stage.
3. `responder.py` at each site, which checks the messages of `protocol.py`.
4. `stages.py`, which computes that site's part of the model.
"""
