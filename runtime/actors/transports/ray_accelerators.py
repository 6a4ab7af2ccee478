"""Matches the accelerators that Ray reserves for a member with JAX's platform."""

from collections.abc import Mapping

# Ray's name for each accelerator that JAX can use, and the `JAX_PLATFORMS` that insists
# on it. None leaves the choice to the node's JAX plugin, as between CUDA and ROCm.
PLATFORMS = {"GPU": None, "TPU": "tpu,cpu", "neuron_cores": "neuron,cpu"}


def choose_accelerators(
    requested: Mapping[str, float],
    available: Mapping[str, float],
    num_devices: int,
    platforms: str | None,
) -> tuple[dict[str, float], str | None]:
    """Returns the resources to reserve for a member, and its `JAX_PLATFORMS`.

    Args:
        requested: The user's resources. If they name no accelerator, one of the
            cluster's is added for each device.
        available: The total resources of the cluster.
        num_devices: Number of devices of a member.
        platforms: The user's `JAX_PLATFORMS`, which is kept, or None.

    Example:
        >>> choose_accelerators({"CPU": 2}, {"CPU": 96, "TPU": 8}, 2, None)
        ({'CPU': 2, 'TPU': 2}, 'tpu,cpu')
    """
    resources = dict(requested)
    if platforms != "cpu" and not any(name in requested for name in PLATFORMS):
        offered = [name for name in ("GPU", "TPU") if available.get(name)]
        resources |= dict.fromkeys(offered[:1], num_devices)
    reserved = [name for name in PLATFORMS if resources.get(name)]
    # Ray does not hide a node's accelerators from an actor that has reserved none.
    return resources, platforms or (PLATFORMS[reserved[0]] if reserved else "cpu")
