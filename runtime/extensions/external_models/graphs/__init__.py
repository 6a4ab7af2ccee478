"""Turns PyTorch models into graphs of operators, which JAX runs without PyTorch.

ATen is PyTorch's library of tensor operators, such as `add` and `convolution`. A model
is converted in these steps:

1. `tracing.py` records the model's code as a graph of ATen operators, once for training
   and once for evaluation. Meanwhile, `torch_guards.py` watches for code whose effect
   the graph would lose, and `torch_state.py` for state that a module keeps in Python.
   `torch_blocks.py` finds the model's repeated blocks, and `loss_terms.py` the sums and
   counts in the graph of a loss. `torch_experts.py` gives a mixture's experts an
   operator of their own, and `tensor_plan.py` notes how to shard the weights. For
   inference, `torch_modes.py` first gives the layers the modes that they trained in.
   `torch_delta_rule.py` gives linear attention an operator, and `torch_positions.py`
   fixes the frequencies of LongRoPE. An import saves time with `torch_replay.py` and
   `torch_overhead.py`, and `node_order.py` makes its graph reproducible.
   For an import, `torch_attention.py` records each call of attention as one node.
   `torch_nodes.py` copies what PyTorch has recorded.
2. `graph_file.py` can store the graphs as JSON, and validates them when they are read.
3. `module.py` wraps the graphs and the weights in a Flax NNX module, which Diamond
   trains like any other. For long rows, `head.py` leaves the logits to the loss.
4. When that module is called, `subgraphs.py` cuts the graph between the blocks, and
   `block_calls.py` runs the subgraphs in turn, with the blocks in a loop if possible.
5. `interpreter.py` runs each subgraph, with one JAX function from `operators/` for each
   node. JAX differentiates and compiles the result.

Start with `graph.py`, which defines the data structures, and then read
`interpreter.py`.
"""
