"""Turns conversations into training data, with the loss only on the answers.

1. `files.py` reads conversations in the layouts that data sets commonly have.
2. `template.py` turns each into text with the model's *chat template*. That is a Jinja
   program which comes with the model, so it runs in the process of `sandbox.py`.
3. `tokens.py` tokenizes the text into a cache, and marks the tokens of the answers.
   `excerpts.py` divides what is too long, and `overflow.py` counts what is still lost.
4. `held_out.py` chooses the conversations for evaluation.
5. `dataset.py` packs the conversations into rows of the model's length.

Start reading at `open_chats` in `dataset.py`, which runs these stages. `end_token.py`
makes sure that the trained model stops after its answer.
"""
