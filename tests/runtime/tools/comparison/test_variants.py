"""What a variant loads to, and what it is called."""

from dataclasses import replace

import pytest

import diamond
from diamond.dsl.diagnostics.source import Source
from diamond.runtime.tools.comparison.variants import (
    Variant,
    VariantLoader,
    label_variants,
    list_variants,
)

TEXT = """
mesh { site = 2 }
replicas over site { centralization = gossip; consistency = synchronous }
"""


def load(tried, *overrides):
    loader = VariantLoader(print, overrides, read=lambda name: Source(name, TEXT))
    return loader.load(Variant("a.diamond", (tried,))).scheme


def test_a_preset_replaces_the_block_and_other_overrides_change_it():
    preset = diamond.preset("fedavg", "site")
    assert load("replicas.site=fedavg").replicas == (preset,)
    changed = load("replicas.site=fedavg", "replicas.site.consistency.every=7")
    assert changed.replicas == (replace(preset, consistency=diamond.Local(every=7)),)


@pytest.mark.parametrize(
    ("tried", "advice"),
    [
        ("replicas.site=dilocco", "did you mean `diloco`?"),
        ("replicas.site=3", "`replicas.site=diloco`"),
        ("replicas.site.include=sgp", "`replicas.site=diloco`"),
    ],
)
def test_a_wrong_preset_gets_a_way_out(tried, advice):
    with pytest.raises(diamond.SchemeError, match=f"^--try {tried}") as caught:
        load(tried)
    assert advice in caught.value.diagnostics[0].help


@pytest.mark.parametrize(
    ("files", "tried", "label"),
    [
        (["x/y/a", "x/yz/a"], [], "yz/a"),
        (["/x/a", "/x/b"], ["replicas.site=sgp"], "b sgp"),
        (["a"], ["replicas.site.compression=none"], "compression=none"),
        (["a"], ["lr=1", "train.optimizer.lr=2"], "lr=1, optimizer.lr=2"),
        (
            ["a"],
            ["replicas.site.compression=int4", "replicas.chip.compression=int8"],
            "site.compression=int4, chip.compression=int8",
        ),
    ],
)
def test_a_label_keeps_only_what_tells_variants_apart(files, tried, label):
    variants = list_variants(files, [[text] for text in tried], has_plain=False)
    assert label_variants(variants, {})[-1] == label
