"""ADROIT: an anomaly detector that uses relationships over image traces.

An attacker hides an event from a camera by replacing a patch of the video with one
second of footage from another time. The replayed patch is real, but inconsistent with
the motion around it. Four cameras learn to detect this without sharing their footage,
by averaging their detectors in 8-bit integers every 20 steps.

Run `python examples/adroit.py FOLDER`, where FOLDER contains frames from a fixed camera
at ten per second, as written by `ffmpeg -i film.avi FOLDER/%04d.png`. The video is
split into four views, one per camera. The detectors are tested on its last quarter, and
`runs/adroit/find.png` shows one detection. Requires Pillow, which is in the extra
`data`.
"""

import sys
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
from flax import nnx
from PIL import Image, ImageDraw
from sklearn.metrics import roc_auc_score

import diamond

HEIGHT, WIDTH = 72, 96  # size of one camera's view, in pixels
SIDE, RING = 12, 6  # side of a patch and width of its context border, in pixels
SECOND = 10  # frames per second
CAMERAS = 4
SCHEME = diamond.Scheme(
    "adroit",
    diamond.ConvNet(channels=8, stages=2, width=64),
    diamond.Arrays(
        "camera{site}.npz", batch=128, held_out=0.0, partition=diamond.Files()
    ),
    diamond.Train(optimizer=diamond.Call("adam", (("lr", 1e-3),)), steps=1000),
    mesh=(diamond.Axis("camera", CAMERAS),),
    replicas=(
        diamond.Replicas(
            "camera",
            consistency=diamond.Local(every=20),
            compression=diamond.Int8(),
        ),
    ),
)


class Replay(NamedTuple):
    """A patch whose one-second clip at frame `start` is replaced from `source`."""

    start: int
    source: int
    row: int
    column: int


def read_views(paths: list[Path]) -> np.ndarray:
    """Reads frames as `[CAMERAS, frames, HEIGHT, WIDTH]`, minus the background."""
    size = 2 * WIDTH, 2 * HEIGHT
    frames = [np.asarray(Image.open(path).convert("L").resize(size)) for path in paths]
    film = np.stack(frames).astype(np.float32) / 255
    film -= np.median(film[::8], axis=0)
    views = film.reshape(-1, 2, HEIGHT, 2, WIDTH).transpose(1, 3, 0, 2, 4)
    return views.reshape(CAMERAS, -1, HEIGHT, WIDTH)


def make_replay(film: np.ndarray, replay: Replay) -> np.ndarray:
    """Returns the one-second clip at `replay.start`, with the patch replaced."""
    start, source, row, column = replay
    place = np.s_[:, row : row + SIDE, column : column + SIDE]
    second = film[start : start + SECOND].copy()
    second[place] = film[source : source + SECOND][place]
    return second


def draw_replays(film: np.ndarray, count: int, seed: int) -> list[Replay]:
    """Samples `count` replays that visibly change their patch."""
    random = np.random.default_rng(seed)
    last, edge = len(film) - SECOND, SIDE + RING
    low, high = (0, 0, RING, RING), (last, last, HEIGHT - edge, WIDTH - edge)
    replays: list[Replay] = []
    for _ in range(1000 * count):
        replay = Replay(*random.integers(low, high))
        change = make_replay(film, replay) - film[replay.start :][:SECOND]
        if np.abs(change).sum() > 0.03 * SECOND * SIDE**2:
            replays.append(replay)
        if len(replays) == count:
            return replays
    raise ValueError("too little moves in this film")


def look_at(second: np.ndarray, row: int, column: int) -> np.ndarray:
    """Crops a patch with its border, using every other frame as a channel."""
    rows = slice(row - RING, row + SIDE + RING)
    columns = slice(column - RING, column + SIDE + RING)
    return second[::2, rows, columns].transpose(1, 2, 0)


def make_examples(film: np.ndarray, count: int, seed: int) -> dict[str, np.ndarray]:
    """Returns `count` pairs of an original patch (class 0) and a replay (class 1)."""
    x = [
        look_at(second, replay.row, replay.column)
        for replay in draw_replays(film, count, seed)
        for second in (film[replay.start :][:SECOND], make_replay(film, replay))
    ]
    return {"x": np.stack(x).astype(np.float16), "y": np.tile([0, 1], count)}


def find_replay(detector: nnx.Module, second: np.ndarray) -> tuple[int, int]:
    """Returns the row and column of the patch most likely to be a replay."""
    rows = range(RING, HEIGHT - SIDE - RING + 1, 3)
    places = [(i, j) for i in rows for j in range(RING, WIDTH - SIDE - RING + 1, 3)]
    scores = score(detector, np.stack([look_at(second, *place) for place in places]))
    return places[int(np.argmax(scores))]


def score(detector: nnx.Module, x: np.ndarray) -> np.ndarray:
    """Returns the log-odds that each patch in `x` is a replay."""
    logits = np.asarray(detector(x))
    return logits[:, 1] - logits[:, 0]


def draw_find(paths: list[Path], replay: Replay, found: tuple[int, int]) -> Image.Image:
    """Renders the first view with a replay, and outlines the detected patch."""
    shown, hidden = (
        Image.open(paths[time]).convert("RGB").resize((8 * WIDTH, 8 * HEIGHT))
        for time in (replay.source, replay.start)
    )

    def box(row: int, column: int) -> tuple[int, ...]:
        left, top = 4 * int(column), 4 * int(row)  # Pillow refuses NumPy's integers.
        return left, top, left + 4 * SIDE, top + 4 * SIDE

    place = box(replay.row, replay.column)
    hidden.paste(shown.crop(place), place)
    ImageDraw.Draw(hidden).rectangle(box(*found), outline="red", width=2)
    return hidden.crop((0, 0, 4 * WIDTH, 4 * HEIGHT))


def main(
    folder: Path, out: Path = Path("runs/adroit"), steps: int = 1000, count: int = 4000
) -> dict[str, list[float]]:
    """Trains shared and per-camera detectors, and returns their AUROC on each view."""
    paths = sorted(folder.iterdir())
    views = read_views(paths)
    cut = len(paths) * 3 // 4
    out.mkdir(parents=True, exist_ok=True)
    for camera, film in enumerate(views):
        np.savez(out / f"camera{camera}.npz", **make_examples(film[:cut], count, 0))

    together = replace(SCHEME, train=replace(SCHEME.train, steps=steps))
    result = diamond.run(together, out / "together", root=out)
    print(result.program.certify())
    sent = result.program.plan.wire_bytes()["camera"] * steps
    print(f"{sent / 1e6:.1f} MB left each camera")

    detectors = {"together": result.load_model()}
    for camera in range(CAMERAS):
        data = diamond.Arrays(f"camera{camera}.npz", batch=32, held_out=0.0)
        alone = replace(together, data=data, mesh=(), replicas=())
        name = f"alone{camera}"
        detectors[name] = diamond.run(alone, out / name, root=out).load_model()

    film = views[0, cut:]
    [replay] = draw_replays(film, 1, seed=2)
    found = find_replay(detectors["together"], make_replay(film, replay))
    draw_find(paths[cut:], replay, found).save(out / "find.png")
    tests = [make_examples(film[cut:], 500, seed=1) for film in views]
    return {
        name: [roc_auc_score(test["y"], score(detector, test["x"])) for test in tests]
        for name, detector in detectors.items()
    }


if __name__ == "__main__":
    print("AUROC      view 0 view 1 view 2 view 3")
    for name, row in main(Path(sys.argv[1])).items():
        print(f"{name:10}", *(f"{auroc:.3f} " for auroc in row))
