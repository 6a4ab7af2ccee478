"""Fine-tuning a pretrained model in three stages that send each other few bits.

`loss.py` measures what the codecs cost in held-out loss, and `pace.py` what they save
in the time of a served step.
"""
