"""Divides the leaves of a model into fragments.

Leaves form a group if their paths agree up to the first key with a digit, or in the
first key if there is no digit, so layers stay whole. Groups are numbered in the order
of the leaves, and the fragment is the group's number modulo P.
"""

from diamond.runtime.reference.vectors import LeafIndices, Tree, get_layout


def assign_fragments(tree: Tree, num: int) -> tuple[LeafIndices, ...]:
    """Returns the indices of the leaves of each fragment, which may be empty.

    Example:
        >>> layer = {"b": 0.0, "w": 0.0}
        >>> assign_fragments({"head": layer, "layer1": layer, "layer2": layer}, 2)
        ((0, 1, 4, 5), (2, 3))
    """
    groups = [get_layer_key(path) for path in get_layout(tree).paths]
    numbers = {group: number for number, group in enumerate(dict.fromkeys(groups))}
    return tuple(
        tuple(k for k, group in enumerate(groups) if numbers[group] % num == part)
        for part in range(num)
    )


def get_layer_key(path: str) -> tuple[str, ...]:
    """Returns the keys that leaves of the same layer share.

    Example:
        >>> get_layer_key("blocks/0/mlp/w"), get_layer_key("head/w")
        (('blocks', '0'), ('head',))
    """
    keys = path.split("/")
    for index, key in enumerate(keys):
        if any(letter.isdigit() for letter in key):
            return tuple(keys[: index + 1])
    return (keys[0],)
