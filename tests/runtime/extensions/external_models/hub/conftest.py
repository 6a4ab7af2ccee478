import pytest

from tests.helpers.model_folders import split_weights, write_chat_model
from tests.helpers.stand_in_hub import serve_hub


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with serve_hub(monkeypatch, tmp_path / "cache") as hub:
        yield hub


@pytest.fixture
def model(hub, tmp_path):
    """A model in two shards, beside files that must never be fetched."""
    published = tmp_path / "published"
    write_chat_model(published)
    split_weights(published)
    (published / "original").mkdir()
    unwanted = ("model.py", "model.bin", "other.safetensors", "original/config.json")
    for name in unwanted:
        (published / name).write_text(name)
    return hub.publish("owner/model", published)
