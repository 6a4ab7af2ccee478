"""The built-in `convnet` and `resnet`, written as one writes them for PyTorch."""

import torch
from torch import nn
from torch.nn import functional as F

from diamond.dsl.vocabulary.models import ConvNet, ResNet


class Classifier(nn.Sequential):
    """Layers, followed by the mean cross entropy of their logits."""

    def forward(self, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        """Returns the loss of images `[examples, height, width, channels]`."""
        # The channels stay last in memory.
        return F.cross_entropy(super().forward(x.permute(0, 3, 1, 2)), y)


class ResidualBlock(nn.Module):
    """A basic block, which doubles the channels if its stride is 2."""

    def __init__(self, channels: int, stride: int) -> None:
        super().__init__()
        wide = channels * stride
        first = make_normed_conv(channels, wide, 3, stride)
        self.main = nn.Sequential(first, nn.ReLU(True), make_normed_conv(wide, wide))
        self.shortcut = (
            make_normed_conv(channels, wide, 1, stride) if stride > 1 else nn.Identity()
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Applies the block."""
        return (self.main(x) + self.shortcut(x)).relu_()


def make_normed_conv(
    inputs: int, outputs: int, size: int = 3, stride: int = 1
) -> nn.Module:
    """Returns a convolution followed by batch normalization."""
    conv = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(conv, nn.BatchNorm2d(outputs))


def make_resnet(term: ResNet, num_classes: int) -> Classifier:
    """Returns the twin of a `resnet` with batch normalization, for colour images."""
    width = term.channels
    layers = [make_normed_conv(3, width), nn.ReLU(True)]
    for stage in range(term.stages):
        for block in range(term.blocks):
            stride = 2 if stage and not block else 1
            layers.append(ResidualBlock(width, stride))
            width *= stride
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(width, num_classes)
    return Classifier(*layers, *head)


def make_convnet(term: ConvNet, size: int, num_classes: int) -> Classifier:
    """Returns the twin of a `convnet` without normalization, for colour images."""
    layers, width = [], 3
    for stage in range(term.stages):
        conv = nn.Conv2d(width, term.channels * 2**stage, 3, padding=1)
        layers += [conv, nn.MaxPool2d(2), nn.ReLU(True)]
        width, size = conv.out_channels, size // 2
    hidden = nn.Flatten(), nn.Linear(width * size**2, term.width), nn.ReLU(True)
    return Classifier(*layers, *hidden, nn.Linear(term.width, num_classes))
