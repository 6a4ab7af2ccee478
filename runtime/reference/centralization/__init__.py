"""Centralization: who talks to whom, and how values are combined."""

from diamond.runtime.reference.centralization.tables import init as init
from diamond.runtime.reference.centralization.tables import mean as mean
