"""The planner gives each cut and direction its bits, and each site its place."""

import json
import math

import pytest

from diamond.compiler.actors.stages.estimates import StageEstimator
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Rotated, Transformer
from diamond.dsl.vocabulary.external_models.hugging_face import build_config
from diamond.dsl.vocabulary.queries.site_hardware import Rates
from diamond.runtime.tools.autoconfig import pipelines
from diamond.runtime.tools.autoconfig.cut_bits import raise_bits
from diamond.runtime.tools.autoconfig.goals import Goal
from diamond.runtime.tools.autoconfig.planner import search_file
from diamond.runtime.tools.autoconfig.site_order import choose_order


@pytest.mark.parametrize(
    ("uploads", "is_tuning", "expected"),
    [
        ([3, 3.5, 3], True, Rotated(3, (0.5, 3), predict=True)),
        ([0.3, 0.35, 0.3], True, Rotated(3, (0.5, 3), predict=True)),
        ([8, 3.5, 3], True, Rotated((8, 3), (0.5, 3), predict=True)),
        ([3, 3], True, Rotated(3, 3, predict=True)),
        ([4, 5, 7, 16, 6], True, Rotated((4, 4, 4, 8), (1, 3, 8, 6))),
        ([99, 3], True, Rotated(8, 3)),
        ([4, 12, 8], False, Rotated((4, 8))),
    ],
)
def test_only_links_with_room_get_more_than_the_safe_bits(uploads, is_tuning, expected):
    count = len(uploads)

    def estimate_cost(codec):
        loads = zip(pipelines.list_stage_bits(codec, count), uploads, strict=True)
        seconds = max(load.sent / upload for load, upload in loads)
        return seconds * math.exp(pipelines.estimate_excess(codec, count))

    leanest = pipelines.make_leanest(count, is_tuning=is_tuning)
    assert raise_bits(leanest, count - 1, estimate_cost) == expected


def test_a_model_from_scratch_gets_no_bits_by_token():
    scheme, _ = load_text("model transformer { }; train { adapt = lora(rank = 2) }")
    assert not pipelines.tunes_adapters(scheme)


@pytest.mark.parametrize(
    ("machines", "expected"),
    [
        ([[Rates(20)], [Rates(5)]], [0, 1]),
        ([[Rates(20)]] * 4, [0, 1, 2, 3]),
        ([[Rates(1)], [Rates(10)], [Rates(40)]], [0, 1, 2]),
        ([[Rates(50)], [Rates(50, down=10)], [Rates(20)]], [0, 2, 1]),
        ([[Rates(x)] for x in (50, 10, 50, 15, 50)], [0, 3, 2, 4, 1]),
        ([[Rates(50)], [Rates(50)], [Rates(10), Rates(50)]], [0, 2, 1]),
    ],
    ids=["two", "equal", "first_is_slowest", "download", "five", "two_cards"],
)
def test_sites_move_only_to_relieve_the_busiest_link(machines, expected):
    codec = pipelines.make_leanest(sum(map(len, machines)), is_tuning=True)
    assert choose_order(machines, codec) == expected


@pytest.mark.slow
def test_a_plan_follows_the_uploads_without_another_trace(tmp_path, monkeypatch):
    model = Transformer(layers=4, width=256, heads=2, vocabulary=256, context=512)
    (tmp_path / "base").mkdir()
    (tmp_path / "base/config.json").write_text(json.dumps(build_config(model)))
    text = """
    model transformer { context = 512 }; data text { batch = 16 }; mesh { site = 4 }
    train { pretrained = "base"; adapt = lora(rank = 2); remat = block }
    parallelism { pipeline(microbatches = 16, compression = auto) over site }
    hardware {
      device = rtx4090
      link site = [90 Mbit/s, 1 Mbit/s, 90 Mbit/s, 90 Mbit/s], 1 ms, down = 1 Gbit/s
    }"""
    notes = []
    source = Source(str(tmp_path / "a.diamond"), text)
    search = search_file(source, (), tmp_path, Goal(engine="actors"), notes.append)
    [best] = search.choose(search.list_candidates())
    codec = best.hosted.pipeline.compression
    assert codec.bits[1] == 4 < min(codec.bits[0], codec.bits[2])
    assert codec.gradient_bits[0] == 1 and min(codec.gradient_bits[1:]) > 3
    assert any("in the order 0, 2, 3, 1" in note for note in notes)

    monkeypatch.delattr(StageEstimator, "_make_tracer")
    other = "rotated(bits = [4, 6, 8], gradient_bits = [1, 2, 3])"
    stages = search.pricer.price({"parallelism.site.compression": other}).stages
    sizes = [x.size for stage in stages for x in stage.gradients]
    assert sizes == [512 * (32 * bits + 2) + 256 for bits in (1, 2, 3)]
