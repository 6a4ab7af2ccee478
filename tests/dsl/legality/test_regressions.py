"""Settings of a regression that need or exclude others."""

import pytest

import diamond
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary.plugins import PluginSums
from diamond.dsl.vocabulary.queries.regime import has_clusters


def write(model, data):
    return (
        f"model {model}; mesh {{ site = 2 }}; replicas over site {{ }}\n"
        f'data table {{ files = "a.csv"; target = y; held_out = 0.0; {data} }}'
    )


@pytest.mark.parametrize(
    ("model", "data", "message"),
    [
        ("poisson { l2 = 1.0; errors = robust }", "", "`errors` cannot be used with"),
        ("logistic { l2 = 1.0; firth = true }", "", "`firth` cannot be used with"),
        ("linear { errors = clustered }", "", "needs a `group`"),
        ("linear { errors = clustered }", "group = g; partition = even", "at one site"),
    ],
)
def test_refusals(model, data, message):
    with pytest.raises(diamond.SchemeError, match=message):
        load_text(write(model, data))


def test_sites_may_be_the_clusters():
    data = "group = g; partition = column(name = g)"
    assert load_text(write("poisson { errors = clustered }", data))[1] == ()


def test_a_plugin_keeps_the_name_poisson_and_its_own_settings(own_words):
    @diamond.model
    def poisson(columns, l2: float = 0.0, errors: str = ""): ...

    text = write('poisson { l2 = 1.0; errors = "clustered" }', "")
    assert isinstance(load_text(text)[0].model, PluginSums)
    assert not has_clusters(load_text(text)[0].model)
