"""The first stage may hold only the embedding, and the last one only the head."""

import pytest

from diamond.dsl.load import load_text
from tests.helpers.islands import fp64 as fp64
from tests.helpers.stages import simulate, write_scheme

pytestmark = [pytest.mark.usefixtures("fp64"), pytest.mark.slow]
ENDS = {"mesh": "stage = 3", "pipeline": "blocks = [0, 2, 0]", "steps": 3}


@pytest.mark.parametrize(
    "settings",
    [
        {"model": "tied = true", "train": "clip = 0.5"},
        # The outer stages then train nothing.
        {"train": "adapt = lora(rank = 2); clip = 0.5"},
    ],
    ids=["tied", "lora"],
)
def test_such_stages_train_the_uncut_model(settings, tmp_path):
    text = write_scheme(tmp_path, **ENDS, **settings)
    run = simulate(text, tmp_path, tmp_path / "run")
    uncut, _ = load_text(text[: text.index("mesh {")])
    run.job.hosted = run.job.hosted._replace(scheme=uncut)
    run.assert_equal_to_mesh()


def test_a_codec_also_rounds_at_the_outer_cuts(tmp_path):
    coded = ENDS | {"pipeline": "blocks = [0, 1, 0], compression = rotated(bits = 4)"}
    text = write_scheme(tmp_path, layers=1, model="experts = 2", **coded)
    simulate(text, tmp_path, tmp_path / "run").assert_equal_to_mesh(and_reference=True)
