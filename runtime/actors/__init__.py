"""The fault-tolerant `actors` engine, whose processes each run a program of their own.

Such a process is a *member*, and has an id that is never reused. It trains a whole
replica of the outermost mesh axis, or one stage of that replica's pipeline (`stages/`).
The *launcher* starts the members and hosts the *coordinator*, which assigns their work
and carries on when one is lost. Start reading at `launch_islands` in `launch.py`, which
takes a run through these steps:

1. `check.py` refuses a scheme that this engine cannot run.
2. `roles.py` builds the coordinator and the members, which either train in rounds
   (`rounds/`) or push to a parameter server (`server/`). `job.py` gives both their data
   and checkpoints.
3. `event_loop.py` starts the members through a transport (`transports/`), and feeds
   their messages to the coordinator, whose interface is in `coordination.py`.
4. `journal.py` logs every event, `loss_window.py` averages the losses, and `result.py`
   sums the run up.

Both coordinators assign ranks with `roster.py` and data with `ledger.py`, and
`decisions.py` tells them when to save, evaluate or stop. `messages.py` defines what a
message is, and each `protocol.py` declares some kinds. `replay.py` reproduces a run
from its log.
"""
