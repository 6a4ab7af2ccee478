"""A member that sends wrong updates, and the digits that it tries to spoil."""

from dataclasses import replace

from diamond.runtime.actors.rounds.inbox import Inbox


def write_digits(reduce, seed=0, partition="even"):
    """Eight sites, which send displacements under the plain mean too."""
    outer = ", outer = slowmo(lr = 1, momentum = 0)" if reduce == "mean" else ""
    return f"""
        model mlp {{ width = 64; layers = 1 }}
        data digits {{ batch = 128; partition = {partition} }}
        train {{ optimizer = adam(lr = 0.02); steps = 300; seed = {seed} }}
        mesh {{ site = 8 }}
        replicas over site {{
          centralization = allreduce(reduce = {reduce})
          consistency = local(every = 10{outer})
        }}
    """


def scale_updates(monkeypatch, factor, rank=0):
    """Multiplies all that a rank contributes. Returns the steps at which it has."""
    communicate, steps = Inbox.communicate, []

    def send(self, is_last, contributions, **options):
        if self.instruction.rank == rank:
            steps.append(self.instruction.step)
            contributions = [
                replace(each, operand=factor * each.operand) for each in contributions
            ]
        return communicate(self, is_last, contributions, **options)

    monkeypatch.setattr(Inbox, "communicate", send)
    return steps
