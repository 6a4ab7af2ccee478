"""Who takes part in the contest, and the settings among which each is tuned."""

from typing import NamedTuple

from diamond.dsl.check.presets import load_preset
from diamond.dsl.syntax.printer import format_node

# The links' rates, as `tc` writes them. None is no limit and no delay.
RATES = (None, "2mbit", "500kbit")
# Sequences a step, over all four hosts.
BATCHES = (16, 128)
# Tuning has the seed 0. These seeds choose nothing.
FRESH_SEEDS = (21, 22, 23)
CLOCKED_SEEDS = {16: FRESH_SEEDS, 128: FRESH_SEEDS[:1]}
# The held-out loss to reach, in nats a byte, and the steps after which a run gives up.
TARGET = 1.85
MAX_STEPS = {16: 1000, 128: 400}
MODEL = ("model.layers=3", "model.width=128", "model.heads=2", "model.context=64")
# The rate stays constant, and a moving average of the parameters is judged. A schedule
# that decays would have to be tuned for the very step count that is being measured.
WARMUP_STEPS, AVERAGE_DECAY = 20, 0.95
OPTIMIZERS = {
    "adamw": "adamw(lr = {0}, b1 = {1}, b2 = 0.95, weight_decay = 0.1)",
    "muon": "muon(lr = {0}, beta = {1}, consistent_rms = 0.2, weight_decay = 0.1, "
    "adam_b1 = {1}, adam_b2 = 0.95, adam_weight_decay = 0.1)",
    "sign_sgd": "sign_sgd(lr = {0})",
}
# The usual momentum comes first. That of DeMo is the decay of its codec.
MOMENTA = dict.fromkeys(OPTIMIZERS, (0.9, 0.7, 0.5)) | {"sign_sgd": (0.999, 0.99, 0.95)}
# The first rate that is tried at the small batch. The large batch starts at twice that.
FIRST_LR = {"adamw": 1.5e-3, "muon": 5e-3, "sign_sgd": 1.5e-3}
# The first rate of the outer optimizer, for each method that has one.
FIRST_OUTER_LR = {"torchft": 0.7, "sparseloco": 1.0, None: 1.2}
RULE, CODEC = "replicas.host.consistency", "replicas.host.compression"


class Setting(NamedTuple):
    """How the hosts exchange: a name for tables, and overrides as after `--set`."""

    name: str
    overrides: tuple[str, ...] = ()


class Contender(NamedTuple):
    """One way of training the model.

    Attributes:
        name: What it is called on the command line.
        title: What it is called in tables.
        method: One of `torch_recipe.METHODS`, or None for Diamond.
        optimizer: A key of `OPTIMIZERS`.
        settings: For each batch, the first setting and perhaps an alternative.
    """

    name: str
    title: str
    method: str | None
    optimizer: str
    settings: dict[int, tuple[Setting, ...]]


class Trial(NamedTuple):
    """One training of a contender."""

    contender: Contender
    batch: int
    setting: Setting
    lr: float
    momentum: float
    outer_lr: float | None
    seed: int = 0

    @property
    def overrides(self) -> tuple[str, ...]:
        """What turns `schemes/ddp.diamond` into this training."""
        rate = (
            f"warmup_linear(peak = {self.lr}, warmup = {WARMUP_STEPS}, end = {self.lr})"
        )
        optimizer = OPTIMIZERS[self.contender.optimizer].format(rate, self.momentum)
        decay = (self.momentum,) if self.contender.method == "demo" else ()
        # PyTorch's side averages only to be judged, so its paces do not pay for that.
        average = () if self.contender.method else (f"ema(decay = {AVERAGE_DECAY})",)
        return (
            *MODEL,
            f"data.batch={self.batch}",
            f"train.optimizer={optimizer}",
            f"train.steps={MAX_STEPS[self.batch]}",
            f"train.seed={self.seed}",
            *(f"train.average={term}" for term in average),
            *self.setting.overrides,
            *(f"{CODEC}.decay={value}" for value in decay),
            *([f"{RULE}.outer.lr={self.outer_lr}"] if self.outer_lr else []),
        )


def make_first_trial(contender: Contender, batch: int) -> Trial:
    """Returns the trial with which a contender's tuning starts."""
    lr = FIRST_LR[contender.optimizer] * (1 if batch == BATCHES[0] else 2)
    momentum = MOMENTA[contender.optimizer][0]
    outer_lr = FIRST_OUTER_LR.get(contender.method)
    return Trial(contender, batch, contender.settings[batch][0], lr, momentum, outer_lr)


def _change_preset(preset: str, name: str, *changes: str) -> Setting:
    block = load_preset(preset)
    assert block is not None
    clauses = (
        f"replicas.host.{clause.name.text}={format_node(clause.value)}"
        for clause in block.statements
    )
    return Setting(name, (*clauses, *changes))


def _torchft(every: int, delay: int) -> Setting:
    # The published outer momentum of 0.9 needs more rounds than these runs have.
    outer = "nesterov(lr = 0.7, momentum = 0.5)"
    rule = f"local(every = {every}, fragments = 2, delay = {delay}, outer = {outer})"
    return Setting(f"every {every}", (f"{RULE}={rule}", f"{RULE}.merge=0.5"))


def _sparseloco(every: int, k: int) -> Setting:
    changes = f"{RULE}.every={every}", f"{CODEC}.density={k / 64**2}"
    outer = f"{RULE}.outer=nesterov(lr = 1, momentum = 0)"  # the preset's plain average
    return _change_preset("sparseloco", f"every {every}, k = {k}", *changes, outer)


def _demo(k: int) -> Setting:
    changes = (
        f"{CODEC}.at_least={k}",
        f"{CODEC}.density={k / 64**2}",
        f"{CODEC}.bits=16",
    )
    return _change_preset("demo", f"k = {k}", *changes)


def _diamond(every: int, k: int, link: str) -> Setting:
    changes = f"{RULE}.every={every}", f"{RULE}.delay={every}"
    changes += f"{CODEC}.density={k / 64**2}", f"hardware.host={link}, 30 ms"
    return _change_preset("full_link", f"every {every}, k = {k}", *changes)


_DDP = dict.fromkeys(BATCHES, (Setting("every step"),))
# For fast links, and for thin ones with the longest delay that torchft allows.
_TORCHFT = {
    16: (_torchft(24, 5), _torchft(96, 47)),
    128: (_torchft(8, 2), _torchft(32, 15)),
}
# The published recipe first. A long step makes room for more frequent exchanges.
_SPARSELOCO = {
    16: (_sparseloco(15, 128), _sparseloco(15, 48)),
    128: (_sparseloco(15, 128), _sparseloco(5, 128)),
}
_DEMO = dict.fromkeys(BATCHES, (_demo(32), _demo(8)))
# Diamond's rounds are fitted to 2 and to 0.5 Mbit/s, for the time that a step takes.
_DIAMOND = {
    16: (_diamond(5, 128, "2 Mbit/s"), _diamond(8, 44, "0.5 Mbit/s")),
    128: (_diamond(1, 128, "2 Mbit/s"), _diamond(2, 72, "0.5 Mbit/s")),
}
_DIAMOND_MUON = {
    16: (_diamond(3, 128, "2 Mbit/s"), _diamond(4, 44, "0.5 Mbit/s")),
    128: _DIAMOND[128],
}
CONTENDERS = (
    Contender("ddp", "PyTorch DDP, AdamW", "ddp", "adamw", _DDP),
    Contender("torchft", "torchft, AdamW", "torchft", "adamw", _TORCHFT),
    Contender("sparseloco", "SparseLoCo, AdamW", "sparseloco", "adamw", _SPARSELOCO),
    Contender("diamond", "Diamond, AdamW", None, "adamw", _DIAMOND),
    Contender("ddp-muon", "PyTorch DDP, Muon", "ddp", "muon", _DDP),
    Contender("torchft-muon", "torchft, Muon", "torchft", "muon", _TORCHFT),
    Contender("sparseloco-muon", "SparseLoCo, Muon", "sparseloco", "muon", _SPARSELOCO),
    Contender("diamond-muon", "Diamond, Muon", None, "muon", _DIAMOND_MUON),
    Contender("demo", "DeMo", "demo", "sign_sgd", _DEMO),
)
BY_NAME = {contender.name: contender for contender in CONTENDERS}
