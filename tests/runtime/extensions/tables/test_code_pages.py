"""A table that is not Unicode reads as Windows-1252, or is refused."""

import pytest

from diamond import loads
from diamond.dsl.vocabulary import CrossEntropy, Table
from diamond.runtime.core.data.options import ReadOptions
from diamond.runtime.core.data.rules import CURRENT
from diamond.runtime.extensions.tables.files.dialect import Hints
from diamond.runtime.extensions.tables.files.reading import open_table
from diamond.runtime.extensions.tables.files.source import open_blocks
from diamond.runtime.failures import DataError
from diamond.runtime.upgrade.runs import Origin

POLISH = "Łódź Kraków Wałęsa Gdańsk Białystok Częstochowa"
SCHEME = 'model mlp {}\ndata table { files = "a.csv"; target = y }\ntrain { steps = 1 }'


def read(folder, data, rules=CURRENT):
    # The first word that tells comes after more text than a detector would read.
    rows = [b"c,y", *[b"plain,0"] * 30_000, *(x + b",1" for x in data.split(b" "))]
    (folder / "a.csv").write_bytes(b"\n".join(rows))
    blocks = open_blocks(folder, "a.csv", hints=Hints(rules=rules))
    cells = [x for block in blocks for x in block.read(["c"])["c"].to_pylist()]
    return " ".join(cells[30_000:])


@pytest.mark.parametrize(
    "text",
    [
        "Müller Köln Straße größer",
        "José Besançon déjà l’été Noël cœur",  # noqa: RUF001
        "Muñoz España ¿Qué? Peña Ávila",
        "São João Conceição ações",
        "Jyväskylä Hämeenlinna pää Töölö",
        "Søren Århus Næstved København",
        "Þór Guðrún Reykjavík",
        "café",
        "5µg 20°C ±3 m²",
        "€5 £7 “ok” yes…",
    ],
)
def test_western_text_reads(tmp_path, text):
    assert read(tmp_path, text.encode("cp1252")) == text


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (POLISH, "windows-1250"),
        ("İstanbul Yılmaz Şahin Doğan Çelik Aydın", "windows-1254"),  # noqa: RUF001
        ("Šiauliai Klaipėda Panevėžys Kazlų Rūda", "windows-1257"),
        ("Москва Иванов Петров", "windows-1251"),
        ("東京 山田 大阪", "cp932"),
    ],
)
def test_other_text_is_refused_with_its_encoding(tmp_path, text, encoding):
    with pytest.raises(DataError, match=f'line 30,002: .*`encoding = "{encoding}"`'):
        read(tmp_path, text.encode(encoding))


@pytest.mark.parametrize("part", ["café".encode(), "Москва".encode("cp1251")])
def test_text_with_a_part_in_another_encoding_is_refused(tmp_path, part):
    german = (
        "Müller Köln größer Düsseldorf Schröder Jäger Weiß Würzburg Lübeck Görlitz "
    )
    with pytest.raises(DataError, match="is not UTF-8"):
        read(tmp_path, german.encode("cp1252") + part)


@pytest.mark.parametrize(("encoding", "num_notes"), [(None, 1), ("cp1252", 0)])
def test_an_assumed_encoding_is_named(tmp_path, encoding, num_notes):
    (tmp_path / "a.csv").write_bytes("c,y\nMuñoz,0\nPeña,1\n".encode("cp1252"))
    config, notes = Table("a.csv", target="y", categories=("c",), encoding=encoding), []
    open_table(config, ReadOptions(tmp_path, loss=CrossEntropy(), log=notes.append))
    assert sum("as Windows-1252" in note for note in notes) == num_notes


def test_a_stored_run_keeps_the_names_that_its_weights_fit(tmp_path):
    rules, data = Origin(format=7).choose_rules(loads(SCHEME)), POLISH.encode("cp1250")
    assert read(tmp_path, data, rules) == data.decode("cp1252")
