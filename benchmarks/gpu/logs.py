"""Reads what a run has logged."""

import json
from pathlib import Path
from typing import Any


def read_log(run_dir: Path) -> list[dict[str, Any]]:
    """Returns the whole lines of `metrics.jsonl`, also while the run writes it."""
    path = run_dir / "metrics.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [json.loads(line) for line in lines]


def read_held_out_loss(run_dir: Path) -> float:
    """Returns the loss of a run's last evaluation."""
    evaluations = [x["evaluation"] for x in read_log(run_dir) if "evaluation" in x]
    return evaluations[-1]["loss"]
