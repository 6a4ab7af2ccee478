"""A plugin of Flax is not mistaken for one of PyTorch."""

from flax import nnx

from diamond.dsl.vocabulary.plugins import PluginModel, make_term


def test_a_port_with_a_method_of_pytorch_still_gets_its_rngs():
    class Port(nnx.Module):
        def __init__(self, rngs):
            self.layer = nnx.Linear(1, 1, rngs=rngs)

        def load_state_dict(self, state):
            self.layer.kernel[...] = state["weight"].T

    assert make_term(Port, PluginModel)().takes_rngs
