"""Prices and `device = measured` in the `hardware` block."""

import pytest

from diamond.dsl.diagnostics.diagnostic import SchemeError
from diamond.dsl.emit import emit_scheme
from diamond.dsl.load import load_text
from diamond.dsl.vocabulary import Link, Price

TRAIN = "train { steps = 5 }\n"
HOSTS = "interruptions = hosts(every = 6 h, absence = 5 min)"


def test_prices_are_read_set_and_written_back():
    text = f"{TRAIN}hardware {{ spot = 0.70 CHF/h; device = measured; {HOSTS} }}"
    scheme, _ = load_text(text, overrides=["hardware.price=2 CHF/h"])
    assert (scheme.price, scheme.spot) == (Price(2.0, "CHF"), Price(0.7, "CHF"))
    assert (scheme.device, scheme.accelerator) == ("measured", None)
    assert load_text(emit_scheme(scheme))[0] == scheme
    assert load_text(text)[0].price is None
    assert load_text(text, overrides=["hardware.device=h100"])[0].accelerator == "h100"


@pytest.mark.parametrize(
    ("value", "code"),
    [
        ("2", "D027"),
        ("2 USD", "D027"),
        ("2 USD/s", "D027"),
        ("0 USD/h", "D028"),
        ('"2"', "D024"),
        ("cheap", "D031"),
    ],
)
def test_a_price_is_a_positive_number_with_a_currency(value, code):
    with pytest.raises(SchemeError) as caught:
        load_text(TRAIN, overrides=[f"hardware.price={value}"])
    assert [error.code for error in caught.value.diagnostics] == [code]


def test_python_checks_the_currency():
    with pytest.raises(ValueError, match="three capital letters"):
        Price(1.0, "$")


@pytest.mark.parametrize(
    ("override", "link", "amount"),
    [
        ("price=3 USD/h", Link("price", 1e9), 3),
        ("price=2 Gbit/s, 1 s", Link("price", 2e9, 1.0), 2),
        ("price=slow", Link("price", 1e6), 2),
        ("price.latency=1 s", Link("price", 1e9, 1.0), 2),
    ],
)
def test_an_axis_may_be_called_price(override, link, amount):
    text = "let slow = 1 Mbit/s; mesh { price = 2 }; replicas over price { }\n"
    text += "hardware { price = 2 USD/h; link price = 1 Gbit/s }"
    scheme, _ = load_text(text, overrides=[f"hardware.{override}"])
    assert (scheme.hardware, scheme.price.amount) == ((link,), amount)
