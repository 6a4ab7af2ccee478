"""Connects the processes of a run on several hosts, and keeps them in agreement.

A process passes through this folder in this order:

1. `cluster.py` finds out whether it is one of several, and `launched.py` passes that on
   to a user's script. `layout.py` checks that the processes can divide the devices.
2. `rendezvous.py` waits until all have arrived, at an address from `addresses.py`.
3. `join.py` connects them through JAX, and `placement.py` gives each its devices.
4. During training, they exchange small messages through `peers.py`, and agree on a last
   step through `stop_consensus.py`. `arrays.py`, `finite_check.py` and
   `frozen_check.py` inspect arrays that are spread over the processes.
5. `heartbeat.py` tells the supervisor that the process is alive. If another one is
   lost, `peer_failure.py` explains the error, and `elastic.py` finds a smaller mesh.

Start reading at `peers.py`, whose interface is all that most code needs.
"""

from diamond.runtime.base.processes.peers import ALONE as ALONE
from diamond.runtime.base.processes.peers import Peers as Peers
