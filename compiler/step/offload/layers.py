"""Orders the layers of an offloaded update, and counts the memory that they need."""

import itertools
from collections import Counter

from diamond.compiler.plan import IN_HOST_MEMORY, MemoryItem, Plan
from diamond.compiler.step.by_layer import name_layers

IN_UPDATE = "two layers in their update"


def count_updated_values(plan: Plan) -> dict[str, int]:
    """Returns how many values of each layer a device updates, in the order of turns."""
    counts: Counter[str] = Counter()
    for layer, tensor in zip(name_layers(plan), plan.local_tensors, strict=True):
        counts[layer] += tensor.elements * tensor.is_updated
    # Neighbors share the device, so the two largest go to opposite ends.
    largest, *others = counts.most_common()
    return dict([largest, *reversed(others)])


def place_memory(plan: Plan, memory: tuple[MemoryItem, ...]) -> tuple[MemoryItem, ...]:
    """Marks the rows that are in host memory, and adds their part on the device."""
    if plan.offload == "none":
        return memory
    sizes = {item.name: item.bytes for item in memory}
    names, updated = ["optimizer"], sizes["optimizer"]
    if plan.offload == "parameters":
        names += [n for n in sizes if n not in (*names, "batch", "other variables")]
        # Frozen parameters take no part in the update, but each gradient has a value.
        updated += 2 * sizes["gradients"]
        updated += sum(size for name, size in sizes.items() if ".parameters" in name)
    counts = list(count_updated_values(plan).values())
    pair = max(map(sum, itertools.pairwise([0, *counts])))
    return (
        MemoryItem(IN_UPDATE, updated * pair // max(sum(counts), 1)),
        *(item for item in memory if item.name not in names),
        *(MemoryItem(name + IN_HOST_MEMORY, sizes[name]) for name in names),
    )
