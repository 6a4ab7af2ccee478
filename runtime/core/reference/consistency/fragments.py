"""Partitions a model's parameters into fragments for Streaming DiLoCo.

`local(fragments = P)` exchanges one of P fragments at a time to spread communication
over the period. The reference engine infers layers from the parameter paths and assigns
them to fragments round-robin, so a layer is never split.
"""

from diamond.runtime.core.reference.vectors import LeafIndices, Tree, get_layout


def assign_fragments(tree: Tree, num_fragments: int) -> tuple[LeafIndices, ...]:
    """Returns the leaf indices of each fragment.

    Args:
        tree: Nested dict of parameters. Leaves are indexed in sorted key order.
        num_fragments: Number of fragments. If the model has fewer layers than this, the
            trailing fragments are empty.

    Example:
        >>> layer = {"b": 0.0, "w": 0.0}
        >>> assign_fragments({"head": layer, "layer1": layer, "layer2": layer}, 2)
        ((0, 1, 4, 5), (2, 3))
    """
    fragments: list[list[int]] = [[] for _ in range(num_fragments)]
    layer_indices: dict[tuple[str, ...], int] = {}
    for leaf_index, path in enumerate(get_layout(tree).paths):
        # Layers are numbered in order of first appearance.
        layer_index = layer_indices.setdefault(get_layer_key(path), len(layer_indices))
        fragments[layer_index % num_fragments].append(leaf_index)
    return tuple(tuple(fragment) for fragment in fragments)


def get_layer_key(path: str) -> tuple[str, ...]:
    """Returns the prefix of a slash-separated parameter path that names its layer.

    The prefix ends at the first key that contains a digit. If there is no such key, the
    prefix is just the top-level key.

    Example:
        >>> get_layer_key("blocks/0/mlp/w"), get_layer_key("head/w")
        (('blocks', '0'), ('head',))
    """
    keys = path.split("/")
    for index, key in enumerate(keys):
        if any(char.isdigit() for char in key):
            return tuple(keys[: index + 1])
    return (keys[0],)
