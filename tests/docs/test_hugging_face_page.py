"""What docs/guides/hugging_face.md shows works as it stands there."""

import re
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner
from tokenizers import Tokenizer, models, pre_tokenizers

import diamond
from diamond.dsl.diagnostics.source import Source
from diamond.dsl.syntax.formatter import format_text
from diamond.dsl.vocabulary.external_models.hugging_face import FIXED_OPTIONS
from diamond.runtime.cli.command import diamondc

PAGE = Path("docs/guides/hugging_face.md").read_text(encoding="utf-8")
DETAILS = Path("docs/reference/models.md").read_text(encoding="utf-8")


def make_llama(folder: Path) -> None:
    """Writes a small Llama, as if somebody had trained it elsewhere."""
    model = diamond.Transformer(layers=1, width=16, heads=2, context=16)
    train = diamond.Train(steps=1)
    scheme = diamond.Scheme("llama", model, diamond.Text(batch=2), train)
    diamond.run(scheme, folder / "pretraining")
    diamond.export(folder / "pretraining", folder / "llama")
    (folder / "texts").mkdir()
    (folder / "texts/a.txt").write_text("def one def two def three " * 99)


@pytest.mark.slow
def test_the_commands(tmp_path, monkeypatch) -> None:
    [text] = re.findall(r"^```diamond\n(scheme tune.*?)^```$", PAGE, re.M | re.S)
    assert format_text(Source("tune.diamond", text)) == text
    monkeypatch.chdir(tmp_path)
    make_llama(tmp_path)
    words = ["def", "one", "two", "three"]
    numbers = {word: number for number, word in enumerate(words)}
    tokenizer = Tokenizer(models.WordLevel(numbers, unk_token="def"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save("llama/tokenizer.json")
    Path("tune.diamond").write_text(text)
    commands = re.findall(r"^\$ diamondc (.*)$", PAGE, re.M)[:3]
    for command in commands:
        result = CliRunner().invoke(
            diamondc, shlex.split(command), catch_exceptions=False
        )
        assert result.exit_code == 0, result.output
    assert diamond.read_transformer("tuned").width == 16


def test_the_architectures() -> None:
    _, *names = re.findall(r"^\| `(\w+)` \| [^|]* \|$", PAGE, re.M)
    assert names == list(FIXED_OPTIONS)


@pytest.mark.slow
def test_the_bytes_of_adapters() -> None:
    rows = re.findall(r"^\| .* \| ([\d,]+) \| ([\d,]+) \|$", DETAILS, re.M)
    found = []
    for adapt in (None, diamond.Lora(rank=8)):
        scheme = diamond.Scheme(
            "adapted",
            diamond.Transformer(),
            diamond.Text(batch=8),
            diamond.Train(adapt=adapt),
            (diamond.Axis("host", 2),),
            replicas=(diamond.Replicas("host"),),
        )
        program = diamond.compile(scheme)
        [sent] = program.certify().rows
        memory = {item.name: item.bytes for item in program.plan.memory}
        found.append((f"{sent.bytes:,}", f"{memory['optimizer']:,}"))
    assert found == rows
