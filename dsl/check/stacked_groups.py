"""Finds the groups of parameters that a pipeline would refuse, without any model.

On the mesh engine, a pipeline keeps each parameter of all its blocks in one array, so
the groups must train that parameter alike in all blocks. A run finds that out from the
built model. `diamondc check` builds none, and instead lists the parameters of a block
from the settings of a `transformer`, or takes them from an imported folder.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from diamond.dsl.legality.finding import Finding
from diamond.dsl.legality.groups import check_stack
from diamond.dsl.needs import WHOLE_PIPELINE_NEEDS, Need, list_needs
from diamond.dsl.support import list_objections
from diamond.dsl.vocabulary.models import Transformer
from diamond.dsl.vocabulary.parallelism import Pipeline
from diamond.dsl.vocabulary.queries.experts import find_experts
from diamond.dsl.vocabulary.queries.groups import ADAPTER_KEY, find_group
from diamond.dsl.vocabulary.queries.hosted import find_hosted_pipeline
from diamond.dsl.vocabulary.queries.roles import iter_active_strategies
from diamond.dsl.vocabulary.scheme import Scheme

# Only this many blocks are compared, so that checking stays instant even for a folder
# that is not trusted. A run compares all of them.
MAX_COMPARED = 256


def check_transformer_groups(scheme: Scheme) -> Iterator[Finding]:
    """Reports groups that train the blocks of a `transformer` differently."""
    if isinstance(model := scheme.model, Transformer):
        names = list_block_parameters(scheme, model)
        yield from check_stacked_groups(scheme, "blocks", model.layers, names)


def check_stacked_groups(
    scheme: Scheme, path: str, num_blocks: int, names: Sequence[str]
) -> Iterator[Finding]:
    """Reports the first parameter that a pipeline's blocks cannot train alike.

    Stages on hosts of their own keep their blocks apart, and allow any groups. So the
    finding is only a warning for a pipeline that can be divided in that way.

    Args:
        scheme: The scheme, which may have no pipeline.
        path: The path of the list of blocks.
        num_blocks: The length of that list.
        names: The paths of parameters within a block.
    """
    if not any(iter_active_strategies(scheme, Pipeline)):
        return
    train, indices = scheme.train, range(min(num_blocks, MAX_COMPARED))
    for name in names:
        groups = [find_group(train, f"{path}/{index}/{name}") for index in indices]
        if finding := next(check_stack(train, path, name, groups), None):
            yield _allow_for_hosts(scheme, finding)
            return


def _allow_for_hosts(scheme: Scheme, finding: Finding) -> Finding:
    """Turns the error into a warning if the pipeline can be divided among hosts."""
    hosted = find_hosted_pipeline(scheme)
    if hosted is None or {*WHOLE_PIPELINE_NEEDS, Need.SERVER} & {*list_needs(scheme)}:
        return finding
    advice = finding.help
    # The launcher may still refuse another setting, such as masks.
    if not list_objections(scheme, "stages"):
        advice = (
            f"{advice}; or train with `diamondc launch --engine actors --hosts "
            f"{hosted.num_hosts}`, whose stages keep their blocks apart"
        )
    return replace(
        finding,
        message=f"`diamondc run` will refuse this scheme: {finding.message}",
        help=advice,
        severity="warning",
    )


def list_block_parameters(scheme: Scheme, model: Transformer) -> list[str]:
    """Returns the paths of the parameters within a block of a `transformer`.

    Under LoRA, each layer is listed with an adapter. One that no block has is frozen in
    all of them, and so causes no finding.
    """
    is_grouped = model.kv_heads not in (None, model.heads)
    inputs = ["attention/q", "attention/kv"] if is_grouped else ["attention/qkv"]
    dense, unbiased = [*inputs, "attention/out"], []
    names = ["attention_norm/scale", "mlp_norm/scale"]
    if find_experts(scheme) is None:
        dense += ["mlp/up", "mlp/down"]
    elif model.experts:
        unbiased += ["mlp/router", "mlp/up", "mlp/down"]
    else:  # The experts of `expert(...)` are plain arrays, and not layers.
        unbiased += ["mlp/router"]
        names += ["mlp/up", "mlp/down"]
    biased = {"none": [], "all": dense}.get(model.bias, inputs)
    biased = biased + ["attention_norm", "mlp_norm"] * (model.norm == "layernorm")
    names += ["attention/q_norm/scale", "attention/k_norm/scale"] * model.qk_norm
    leaves = ["kernel"]
    if scheme.train.adapt:
        leaves += [f"{ADAPTER_KEY}/a", f"{ADAPTER_KEY}/b"]
    names += [f"{layer}/{leaf}" for layer in dense + unbiased for leaf in leaves]
    return sorted(names + [f"{layer}/bias" for layer in biased])
