"""Federated averaging as a Flower app, written for speed.

Flower starts a process for each site and round, so the sites use NumPy, which it has
imported anyway. The server polls by itself, since `FedAvg` would sleep 3 s at a time.
"""

import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

POLL_SECONDS = 0.25
client = ClientApp()
server = ServerApp()


def take_step(weights, x, y, lr):
    """Takes a step of SGD in place. Kernels and biases alternate in `weights`."""
    layers = list(zip(weights[::2], weights[1::2], strict=True))
    inputs = []
    for kernel, bias in layers:
        inputs.append(x)
        logits = x @ kernel + bias
        x = np.maximum(logits, 0)
    odds = np.exp(logits - logits.max(axis=1, keepdims=True))
    delta = odds / odds.sum(axis=1, keepdims=True)
    delta[np.arange(len(y)), y] -= 1
    delta *= lr / len(y)
    for (kernel, bias), x in zip(layers[::-1], inputs[::-1], strict=True):
        earlier = (delta @ kernel.T) * (x > 0)
        kernel -= x.T @ delta
        bias -= delta.sum(axis=0)
        delta = earlier


@client.train()
def train(message, context):
    config, index = context.run_config, message.content["round"]["index"]
    data = np.load(Path(config["folder"], f"site{context.node_config['site']}.npz"))
    weights = message.content["weights"].to_numpy_ndarrays()
    for x, y in zip(data["x"][index], data["y"][index], strict=True):
        take_step(weights, x, y, config["lr"])
    return Message(RecordDict({"weights": ArrayRecord(weights)}), reply_to=message)


@server.main()
def average(grid, context):
    config = context.run_config
    folder = Path(config["folder"])
    weights = list(np.load(folder / "start.npz").values())
    while len(nodes := list(grid.get_node_ids())) < config["sites"]:
        time.sleep(POLL_SECONDS)
    for index in range(config["rounds"]):
        content = RecordDict(
            {"weights": ArrayRecord(weights), "round": ConfigRecord({"index": index})}
        )
        owed = set(grid.push_messages([Message(content, n, "train") for n in nodes]))
        models = []
        while owed:
            time.sleep(POLL_SECONDS)
            for reply in grid.pull_messages(owed):
                owed.remove(reply.metadata.reply_to_message_id)
                models.append(reply.content["weights"].to_numpy_ndarrays())
        weights = [sum(arrays) / len(nodes) for arrays in zip(*models, strict=True)]
        with (folder / "round_ends").open("a") as log:
            print(time.time(), file=log)
    np.savez(folder / "partial.npz", *weights)
    (folder / "partial.npz").rename(folder / "model.npz")
