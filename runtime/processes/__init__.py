"""Multi-process runs: discovery, host-side coordination and failure handling."""

from diamond.runtime.processes.peers import ALONE as ALONE
from diamond.runtime.processes.peers import Peers as Peers
