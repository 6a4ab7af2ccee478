"""Text from a trained transformer: the cache changes nothing but the time."""

import jax
import numpy as np
import pytest

import diamond
from diamond.runtime.core.models import functionalize, make_module_factory
from diamond.runtime.inference import decoders

PROMPT = [1, 7, 3]
SETTINGS = {
    "grouped heads": {"kv_heads": 1, "bias": "qkv", "qk_norm": True},
    "a window": {"window": 4, "tied": True},
    "learned positions": {"positions": "learned", "norm": "layernorm", "mlp": "gelu"},
}


def make(settings):
    term = diamond.Transformer(layers=2, width=16, heads=2, context=12, **settings)
    model = functionalize(make_module_factory(term, (12,), 10, has_tokens=True))
    # Ten times the usual weights, so that tokens differ in their probabilities.
    params = jax.tree.map(lambda x: 10 * x, jax.jit(model.init)(jax.random.key(0)))
    return term, model, params


def sample_tokens(term, model, params, prompt, count, vocab_size=None, **settings):
    decoder = decoders.CachedDecoder(term, model, params)
    sampling = decoders.Sampling(**settings)
    return decoders.sample_tokens(decoder, prompt, count, sampling, vocab_size)


@pytest.mark.fast_cases("grouped heads")
@pytest.mark.parametrize("settings", SETTINGS.values(), ids=SETTINGS)
def test_the_likeliest_tokens_are_those_of_whole_passes(settings) -> None:
    term, model, params = make(settings)
    expected, run = list(PROMPT), jax.jit(model.apply)
    for _ in range(8):
        # No token sees a later one, so rows of one length do for all passes.
        row = np.pad(expected, (0, 12 - len(expected)))
        logits = run(params, row[None])[0, len(expected) - 1]
        expected.append(int(logits.argmax()))
    drawn = list(sample_tokens(term, model, params, PROMPT, 8, temperature=0))
    assert drawn == expected[len(PROMPT) :]
    assert len(set(drawn)) > 1


def test_draws_depend_on_the_seed_and_the_temperature() -> None:
    term, model, params = make({})

    def draw(**settings):
        return list(sample_tokens(term, model, params, PROMPT, 9, **settings))

    assert draw(seed=1) == draw(seed=1)
    assert draw(seed=1, temperature=9) != draw(seed=2, temperature=9)
    assert draw(temperature=1e-4) == draw(temperature=0)
    assert max(draw(vocab_size=3, temperature=9)) < 3


def test_positions_that_the_model_has_not_learned() -> None:
    with pytest.raises(ValueError, match="supports 12 positions"):
        next(sample_tokens(*make({"positions": "learned"}), PROMPT, 10))
    with pytest.raises(ValueError, match="at least one token"):
        next(sample_tokens(*make({}), [], 10))


@pytest.mark.slow
@pytest.mark.parametrize("settings", SETTINGS.values(), ids=SETTINGS)
def test_the_cache_grows_and_follows_a_rewritten_past(settings, monkeypatch) -> None:
    monkeypatch.setattr(decoders, "CHUNK_TOKENS", 5)
    monkeypatch.setattr(decoders, "FIRST_CACHE_TOKENS", 6)
    term, model, params = make(settings)
    cached, plain = (
        decoders.CachedDecoder(term, model, params),
        decoders.PlainDecoder(12, model, params),
    )
    ids, compilations = [1, 7, 3, 4, 9, 2, 2, 5, 8, 6, 1, 3], []
    for each in (ids[:4], ids[:9], ids, ids[:2] + ids[5:], ids[:2], ids[::-1]):
        np.testing.assert_allclose(cached(each), plain(each), rtol=1e-3, atol=1e-3)
        compilations.append(cached._layers.run_part._cache_size())
    assert compilations[1] == compilations[-1]


@pytest.mark.parametrize(
    ("top_p", "kept"), [(0.1, {2}), (0.6, {2, 0}), (0.85, {0, 1, 2})]
)
def test_top_p_keeps_the_fewest_tokens_that_reach_it(top_p, kept) -> None:
    logits, sampling = np.log([0.3, 0.2, 0.5]), decoders.Sampling(top_p=top_p)
    assert {sampling.draw(logits, position) for position in range(40)} == kept


@pytest.mark.parametrize(
    ("top_k", "top_p", "kept"), [(2, 1, {2, 0}), (2, 0.6, {2}), (4, 1, {0, 1, 2})]
)
def test_top_k_cuts_before_top_p_does(top_k, top_p, kept) -> None:
    logits = np.log([0.3, 0.2, 0.5])
    sampling = decoders.Sampling(top_p=top_p, top_k=top_k)
    assert {sampling.draw(logits, position) for position in range(40)} == kept
