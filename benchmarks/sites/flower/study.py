"""The study that is timed: federated averaging of a perceptron on the digits."""

from pathlib import Path

# Their weights take 19 kB and 68 MB.
MODELS = {"small": "width = 64; layers = 1", "large": "width = 4096; layers = 2"}
ROUND_STEPS, SITE_BATCH, LEARNING_RATE = 2, 16, 0.05


def write_scheme(folder: Path, model: str, num_sites: int, num_rounds: int) -> str:
    """Writes `study.diamond`, and returns its text."""
    num_steps = ROUND_STEPS * num_rounds
    text = f"""
        model mlp {{ {MODELS[model]}; activation = relu }}
        data digits {{ batch = {SITE_BATCH * num_sites} }}
        train {{ optimizer = sgd(lr = {LEARNING_RATE}); steps = {num_steps} }}
        mesh {{ site = {num_sites} }}
        replicas over site {{ consistency = local(every = {ROUND_STEPS}) }}
    """
    (folder / "study.diamond").write_text(text)
    return text
