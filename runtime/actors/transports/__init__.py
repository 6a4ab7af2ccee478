"""Starts members, carries their messages, and notices when one is lost.

Start reading at `interface.py`, which defines the two ends of a connection. A member
runs as a child process under `processes.py`, and as a thread in a replay under
`threads.py`. On a Ray cluster, `ray_cluster.py` connects to the cluster,
`ray_accelerators.py` chooses the resources, and `ray_actors.py` creates an actor for
each member. That actor, in `ray_node.py`, runs the member as its child process.

With `peer_routes.py`, the stages of a pipeline also send straight to each other.
"""
