"""Connects sites to their coordinator by gRPC streams under mutual TLS.

The coordinator opens a port, and sites dial out to it. This folder carries messages
without knowing what they mean. Start reading at `server.py`, the coordinator's end, and
at `site.py`, a site's end. `peers.py` uses both between the stages of a pipeline. A
connection comes about in these steps:

1. `authority.py` creates the run's keys, and issues an invitation (`invitation.py`).
2. The site *enrols*: it shows the invitation's secret, and gets a certificate for a key
   of its own (`certificates.py`).
3. The site dials with that certificate, perhaps through a proxy (`addresses.py`). If
   that fails, `causes.py` says why, with one of the errors in `errors.py`.
4. Both ends run a `Stream` (`stream.py`), which cuts messages into frames
   (`frames.py`), goes on after a break, and notices when the other end falls silent
   (`silence.py`). It may then wait for that end's return (`hold.py`).
5. A large message goes in verified pieces (`transfers.py`) to the receiver's disk
   (`spool.py`), so that it also goes on after a restart.

`rpc.py` has the settings of gRPC, and `limits.py` bounds what a peer may demand.
`traffic.py` estimates the bytes on the network, and `arrivals.py` measures their rate.
`uplink.py` limits a machine's upload and watches it for lost packets, on the sockets
that `sockets.py` finds. `extra.py` checks that the optional libraries are installed,
and `release.py` names the running release.
"""
