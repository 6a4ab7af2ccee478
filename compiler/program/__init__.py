"""Builds, runs, explains and certifies a compiled training program.

Start with `build.py`, which turns a *scheme*, the user's declaration of a run, into a
`Program` (`program.py`). In each step, the program puts the batch on the devices
(`batches.py`), and calls the compiled function for the communication that is due
(`executables.py`). `placements.py` chooses other executables if state lives in host
memory or tables are sharded by rows, and `overlapped.py` runs the steps whose
communication overlaps with later ones. For evaluation, `consolidation.py` averages the
replicas into one model, and `measure.py` applies it to a batch. `peak_memory.py` finds
the memory that each of these programs needs, from `footprints.py`. `initializer.py`
makes the state with which training starts.

Five folders inspect a program. `estimation/` predicts its operations and memory,
`explanation/` reports those and its traffic, and `pictures/` draws them. `listing/`
prints the traced step for people, and `certificate/` checks the predicted traffic
against what XLA has compiled.
"""
