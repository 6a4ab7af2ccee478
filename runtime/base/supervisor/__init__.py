"""Starts, monitors and restarts the worker processes of `diamondc launch`.

The supervisor is their parent process, and trains nothing itself. Start reading at
`supervise.py`, which repeats these stages until the run ends:

1. For a run that can go on with fewer hosts, `hosts.py` decides which take part.
2. `workers.py` starts the processes.
3. `watch.py` follows their exits and heartbeats, until all are done or one fails.
4. `blame.py` finds the worker that failed first, and `report.py` tells the user.

`templates.py` stands apart: it writes job files for SLURM, Open MPI and Kubernetes.
"""

from diamond.runtime.base.supervisor.hosts import ElasticConfig as ElasticConfig
from diamond.runtime.base.supervisor.supervise import LaunchConfig as LaunchConfig
from diamond.runtime.base.supervisor.supervise import supervise as supervise
