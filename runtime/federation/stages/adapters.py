"""Lists the fine-tuned adapters that each site of a pipeline receives at the end.

Under `adapt`, each site gets all that any stage has trained, which is the adapters and
any layers that were trained whole. Any other model may be many times the size of a
site's stage, and stays at the coordinator. `copies/adapters.py` has the transfer.
"""

from diamond.runtime.federation.stages.spec import NamedLayouts, PipelineSpec


def shares_adapters(spec: PipelineSpec) -> bool:
    """Returns whether the sites get what the other stages have trained."""
    return spec.session.scheme.train.adapt is not None


def list_adapters(spec: PipelineSpec) -> NamedLayouts:
    """Returns the trained arrays of all stages, in the order in which they travel."""
    return {
        name: layout
        for stage in range(spec.num_stages)
        for name, layout in spec.list_model(stage).trained.items()
    }
