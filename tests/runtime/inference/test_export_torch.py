"""The export of a PyTorch module is its whole `state_dict`."""

import numpy as np
import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.runtime.base.weights.safetensors import read_tensors
from diamond.runtime.failures import InvalidSchemeError

pytestmark = pytest.mark.slow
IMAGES = np.random.default_rng(0).random((3, 8, 8, 1), "float32")


@pytest.fixture(autouse=True)
def torch():
    return pytest.importorskip("torch", reason="needs torch")


def tied_net():
    import torch
    from torch import nn

    first = nn.Flatten(), nn.Linear(64, 10), nn.BatchNorm1d(10)
    net = nn.Sequential(*first, nn.Linear(10, 10), nn.Tanh(), nn.Linear(10, 10))
    net[5].weight = net[3].weight
    net.order = nn.Buffer(torch.tensor([70_001, 2]))
    return net


def train(run, model, settings="", more=""):
    text = f"data digits {{ batch = 8 }}\ntrain {{ steps = 4; {settings} }}\n{more}"
    diamond.run(load_text(text)[0], run, run.parent, model=model, progress=False)


def export(run, **options):
    diamond.export(run, run.with_suffix(".safetensors"), **options)
    return read_tensors(run.with_suffix(".safetensors"))


@pytest.mark.parametrize("is_plugin", [False, True])
def test_a_module_loads_its_export_strictly(tmp_path, torch, is_plugin):
    from safetensors.torch import load_file

    model, run = tied_net(), tmp_path / "a"
    more = "mesh { a = 2 }\nreplicas over a { consistency = local(every = 2) }"
    if is_plugin:
        diamond.model(tied_net)
        model, more = None, "model tied_net { }"
    train(run, model, more=more)
    half = export(run, dtype="fp16")
    assert (half["5.weight"].dtype, half["order"].tolist()) == ("f2", [70_001, 2])
    trained, net = export(run), tied_net().eval()
    net.load_state_dict(load_file(tmp_path / "a.safetensors"))
    assert net[2].num_batches_tracked == 4
    found = diamond.predict(run, IMAGES, model=model)["probabilities"]
    np.testing.assert_allclose(found, net(torch.tensor(IMAGES)).softmax(1).data, 1e-4)
    with pytest.raises(InvalidSchemeError, match="safetensors file"):
        diamond.export(run, tmp_path / "folder")

    settings = 'pretrained = "a.safetensors"; optimizer = sgd(lr = 0.0)'
    train(tmp_path / "b", model, settings, more)
    np.testing.assert_array_equal(
        export(tmp_path / "b")["5.weight"], trained["3.weight"]
    )


def test_adapters_come_with_the_statistics_that_moved(tmp_path):
    train(tmp_path / "a", tied_net(), 'adapt = lora(rank = 2, targets = ["1"])')
    assert set(export(tmp_path / "a", adapter=True)) == {
        *("1.adapter.a", "1.adapter.b"),
        *("2.running_mean", "2.running_var", "2.num_batches_tracked"),
    }
