"""Takes the steps of a job with PyTorch, from Diamond's weights and batches."""

import itertools
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch._functorch import config as functorch_config
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks.gpu.jobs import CLIP, LOCAL_STEPS
from benchmarks.gpu.torch_muon import Muon
from benchmarks.gpu.torch_transformer import Linear, Transformer, Weights
from benchmarks.gpu.training import DiamondTraining


class Tuning(NamedTuple):
    """What a user of PyTorch would try.

    Attributes:
        attention: The preferred kernel.
        mode: That of `torch.compile`, or "" for none.
        is_peft: Whether the model is that of `transformers` with `peft`.
    """

    attention: SDPBackend
    mode: str = ""
    is_peft: bool = False


TUNINGS = {
    "cudnn": Tuning(SDPBackend.CUDNN_ATTENTION, "default"),
    "flash": Tuning(SDPBackend.FLASH_ATTENTION, "default"),
    "autotuned": Tuning(SDPBackend.CUDNN_ATTENTION, "max-autotune-no-cudagraphs"),
    "graphs": Tuning(SDPBackend.CUDNN_ATTENTION, "reduce-overhead"),
    "eager": Tuning(SDPBackend.FLASH_ATTENTION),
    "peft": Tuning(SDPBackend.CUDNN_ATTENTION, is_peft=True),
}
_FALLBACKS = SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH


class Start(NamedTuple):
    """The weights and the batches of a job, as tensors on its device."""

    weights: Weights
    batches: list[Tensor]


def copy_start(training: DiamondTraining) -> Start:
    """Copies what a training has before its first step."""
    scheme, tensors = training.scheme, {}
    for path, array in training.read_weights().items():
        is_frozen = scheme.train.adapt is not None and ".adapter." not in path
        is_narrow = is_frozen and scheme.train.precision == "bf16"
        dtype = torch.bfloat16 if is_narrow else torch.float32
        tensors[path] = torch.from_dlpack(array).to(dtype, copy=True)
    device = tensors["embed"].device
    batches = [
        torch.stack(
            [torch.tensor(batch[k].astype("int64"), device=device) for k in "xy"]
        )
        for batch in training.batches
    ]
    return Start(Weights(tensors, scheme), batches)


class Replica:
    """One model with its optimizers."""

    def __init__(self, weights: Weights, tuning: Tuning) -> None:
        model: Any = Transformer(weights)
        if tuning.is_peft:
            from benchmarks.gpu.torch_peft import PeftLlama

            model = PeftLlama(model)
        elif tuning.mode == "reduce-overhead":
            # A graph owns its outputs, so the blocks cannot share one.
            model.compile(mode=tuning.mode, dynamic=False)
        elif tuning.mode:
            model.compile_parts(tuning.mode)
        self._model, train = model, weights.scheme.train
        self._is_bf16 = train.precision == "bf16"
        self.trained = [x for x in model.parameters() if x.requires_grad]
        settings = dict(train.optimizer.arguments)
        rate, decay = settings["learning_rate"], settings.get("weight_decay", 0)
        self._adam = torch.optim.AdamW(
            self.trained, rate, weight_decay=decay, fused=True
        )
        self._muon = None
        if train.optimizer.name == "muon":
            layers = [x for x in model.blocks.modules() if isinstance(x, Linear)]
            dtype = torch.bfloat16 if self._is_bf16 else torch.float32
            self._muon = Muon(layers, rate, dtype)

    def step(self, tokens: Tensor, targets: Tensor) -> Tensor:
        """Takes a step, and returns its loss."""
        torch.compiler.cudagraph_mark_step_begin()
        with torch.autocast(tokens.device.type, torch.bfloat16, self._is_bf16):
            loss = self._model(tokens, targets)
        loss.backward()
        nn.utils.clip_grad_norm_(self.trained, CLIP)
        if self._muon is not None:
            self._muon.step()  # AdamW then skips the kernels, which have no gradient.
        self._adam.step()
        self._adam.zero_grad()
        return loss.detach().clone()


class TorchTraining:
    """A loop over replicas, which average their weights after each round."""

    def __init__(self, start: Start, tuning: Tuning, num_replicas: int) -> None:
        torch.compiler.reset()
        # This cache's key lacks the kernel of attention, so tunings would share code.
        functorch_config.enable_autograd_cache = False
        self._replicas = [Replica(start.weights, tuning) for _ in range(num_replicas)]
        self._batches, self._step = itertools.cycle(start.batches), 0
        self._kernels = list(dict.fromkeys([tuning.attention, *_FALLBACKS]))

    def take_steps(self, count: int) -> list[float]:
        """Returns the losses of the next steps, once the last update has ended."""
        losses = []
        with sdpa_kernel(self._kernels, set_priority=True):
            for batch in itertools.islice(self._batches, count):
                shares = zip(
                    self._replicas, batch.chunk(len(self._replicas), 1), strict=True
                )
                losses.append(torch.stack([replica.step(*x) for replica, x in shares]))
                self._step += 1
                if len(self._replicas) > 1 and self._step % LOCAL_STEPS == 0:
                    self._average()
        # This mean is queued behind the last update, so reading it waits for that.
        return torch.stack(losses).mean(1).tolist()

    @torch.no_grad()
    def _average(self) -> None:
        first, *others = (replica.trained for replica in self._replicas)
        for other in others:
            torch._foreach_add_(first, other)
        torch._foreach_div_(first, len(self._replicas))
        for other in others:
            torch._foreach_copy_(other, first)
