"""The NumPy oracle that defines a scheme's meaning by simulating every replica."""

from diamond.runtime.reference.engine import ReferenceEngine as ReferenceEngine
from diamond.runtime.reference.state import ReferenceState as ReferenceState
