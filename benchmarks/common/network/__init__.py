"""A network of hosts on one machine: namespaces, shaped links, true bytes."""

from benchmarks.common.network.counters import Traffic as Traffic
from benchmarks.common.network.disks import confine as confine
from benchmarks.common.network.disks import find_home as find_home
from benchmarks.common.network.jobs import run_on as run_on
from benchmarks.common.network.jobs import started as started
from benchmarks.common.network.lines import Line as Line
from benchmarks.common.network.lines import delayed as delayed
from benchmarks.common.network.lines import relayed as relayed
from benchmarks.common.network.links import Host as Host
from benchmarks.common.network.links import Network as Network
from benchmarks.common.network.links import NetworkError as NetworkError
from benchmarks.common.network.links import opened as opened
