"""Small private sessions, and their batches without a budget."""

from pathlib import Path

from diamond.dsl.load import load_text
from diamond.runtime.assembly.session import open_session
from diamond.runtime.core.tasks.user_code.user_parts import UserParts
from diamond.runtime.extensions.privacy.method import find_sampling
from diamond.runtime.extensions.privacy.sampling import PrivateBatches

MLP = "mlp { width = 8; layers = 1 }"
PRIVATE = "privacy = private(epsilon = 3, clip = 0.5)"


def write_private(layout="", *, model=MLP, data="digits { batch = 16 }", train=""):
    defaults = {"optimizer": "sgd(lr = 1)", "steps": 8}
    settings = [f"{k} = {x}" for k, x in defaults.items() if f"{k} =" not in train]
    settings += [PRIVATE] * ("privacy =" not in train)
    return "\n".join(
        [
            f"model {model}" if model else "",
            f"data {data}" if data else "",
            f"train {{ {'; '.join([*settings, train])} }}",
            layout,
        ]
    )


def open_private(text, root=Path(), *, user_data=None, **parts):
    scheme, _ = load_text(text)
    return open_session(
        scheme, root, user_data=user_data, user_parts=UserParts(**parts)
    )


def open_draws(session, charge=lambda parts: None):
    return PrivateBatches(session.data, find_sampling(session), 13, charge)
