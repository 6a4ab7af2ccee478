"""Trains a user-defined ResNet on a directory of photos, and classifies new ones.

Training is data-parallel over four devices, with synchronized batch normalization and
balanced class weights. The run keeps the checkpoint with the best F1 score, logs to
TensorBoard and exports the weights.

Run `python examples/own_resnet.py PHOTOS NEW`, where PHOTOS has one subdirectory per
class. Requires the extras `data` and `tensorboard`.
"""

import sys
from pathlib import Path

import jax
import optax
from flax import nnx

import diamond


class Block(nnx.Module):
    """Two convolutions with batch normalization, added to their input."""

    def __init__(self, channels: int, *, rngs: nnx.Rngs) -> None:
        size = {"kernel_size": (3, 3), "use_bias": False, "rngs": rngs}
        self.conv1 = nnx.Conv(channels, channels, **size)
        self.norm1 = nnx.BatchNorm(channels, momentum=0.9, rngs=rngs)
        self.conv2 = nnx.Conv(channels, channels, **size)
        self.norm2 = nnx.BatchNorm(channels, momentum=0.9, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[examples, height, width, channels]` to the same shape."""
        y = nnx.relu(self.norm1(self.conv1(x)))
        return nnx.relu(x + self.norm2(self.conv2(y)))


class ResidualNet(nnx.Module):
    """A convolutional stem, residual blocks, average pooling and a linear head."""

    def __init__(
        self, colours: int = 3, channels: int = 16, depth: int = 2, *, rngs: nnx.Rngs
    ) -> None:
        self.stem = nnx.Conv(colours, channels, (5, 5), strides=4, rngs=rngs)
        self.blocks = nnx.List(Block(channels, rngs=rngs) for _ in range(depth))
        self.dropout = nnx.Dropout(0.2, rngs=rngs)
        self.head = nnx.Linear(channels, 10, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps images to logits, `[examples, 10]`."""
        x = self.stem(x)
        for block in self.blocks:
            x = block(x)
        return self.head(self.dropout(x.mean((1, 2))))


def main(photos: Path, new: Path, out: Path, steps: int = 300) -> dict[str, str]:
    """Trains in the run directory `out`, and returns the class of each new photo."""
    scheme = diamond.Scheme(
        "photos",
        data=diamond.Images(photos.name, batch=64, augment=(diamond.Crop(),)),
        train=diamond.Train(
            steps=steps,
            loss=diamond.CrossEntropy(weights="balanced"),
            metrics=(diamond.F1(),),
            evaluate=steps // 10,
            keep=diamond.Best(metric="f1"),
        ),
        mesh=(diamond.Axis("chip", 4),),
        replicas=(diamond.Replicas("chip"),),
    )
    result = diamond.run(
        scheme,
        out,
        root=photos.parent,
        model=ResidualNet,
        optimizer=optax.adam(optax.cosine_decay_schedule(3e-3, steps)),
        log=diamond.tensorboard(out / "tensorboard"),
    )
    print(result.metrics)
    diamond.export(out, out / "weights.safetensors")
    predicted = diamond.predict(out, new, model=ResidualNet)
    return dict(zip(predicted["files"], predicted["classes"], strict=True))


if __name__ == "__main__":
    print(main(Path(sys.argv[1]), Path(sys.argv[2]), Path("runs/photos")))
