"""The costly operations of a model, each with several implementations.

    attention/          causal attention
    cross_entropy/      a head's product, together with the loss of its logits
    grouped_matmul/     the products of a mixture's experts
    quantized_matmul/   products in eight bits, and with weights in fewer
    cpu/                convolutions and updates, which only CPUs get

The first four each have a `table.py` of the form that `operation.py` describes. Start
reading there. `choice.py` takes a row for the device and records it in the trace, once
it has passed `trial.py`. The kernels of `cpu/` replace operations of JAX that any model
may use, so they are applied later, as `compiling.py` lowers a step.

Nothing here knows a scheme, or how a model is sharded.
"""
