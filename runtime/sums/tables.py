"""The implementation of each model that learns by sums."""

from diamond.runtime.sums.contract import SumsFactory

MODELS: dict[type, SumsFactory] = {}
