"""Trains one model at sites that share nothing but a connection to a coordinator.

A *site* is one participant, such as a hospital or a home, and runs `diamondc join`. It
trains a whole replica of the model, or one stage of a pipeline. The *coordinator* runs
`diamondc serve`, has no data, and leads the sites through the rounds of
`actors/rounds/`. Neither end trusts the other: each derives a `RunSpec` from the scheme
by itself, and refuses every message that this spec does not call for.

Start reading at `messages/protocol.py`, which lists the messages in their order. Each
of these imports only from those above it:

    network/       carries messages by gRPC, without knowing what they mean
    messages/      declares the messages, and checks which may come next
    spec/          derives from the scheme what both ends must agree on
    state/         stores what outlasts a restart, and decides how a run may go on
    base_model/    makes sure that all have the same pretrained or imported model
    replicas/      has what both ends need if the sites are whole replicas
    stages/        has what both ends need if the sites are stages
    generation/    generates text through the stages, for `sample`
    disclosure/    tells a site's user what will leave the site
    copies/        moves checkpoints of stages between the sites and the coordinator
    decoding.py    lists all kinds of message that each end takes
    site/          runs `join`
    coordinator/   runs `serve`

The last two have their own `replicas/` and `stages/` for what serves only one kind of
site.
"""
