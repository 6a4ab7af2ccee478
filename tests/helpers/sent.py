"""What can be read in a message that a site sends."""

import json


def read_json(message):
    """Returns the header, with the preprocessing that follows a model."""
    if message.kind != "model":
        return message.header
    return message.header | {"inputs": json.loads(message.arrays[-1].tobytes())}
