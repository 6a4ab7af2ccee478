"""A site that dials again makes a new member, and needs the memory of the old one."""

import weakref
from unittest.mock import MagicMock

import pytest

import diamond
from diamond.runtime.actors.rounds import replica
from diamond.runtime.actors.rounds.member import RoundMember
from diamond.runtime.actors.rounds.protocol import Rollback
from diamond.runtime.core.training.profiler import Profiler


def test_a_state_is_freed_without_a_collection(monkeypatch):
    def open_stepper(inbox):
        assert not any(reference() for reference in references)
        duties = MagicMock(**{"find_damaged_base.return_value": None})
        made = replica.ReplicaStepper(duties, MagicMock(), session, inbox)
        references.append(weakref.ref(made))
        return made

    for name in ("MeshEngine", "RunAhead", "jax"):
        monkeypatch.setattr(replica, name, MagicMock())
    session, references = MagicMock(scheme=diamond.Scheme("tiny"), passes=None), []
    link = MagicMock(**{"receive.side_effect": [Rollback(), ConnectionError]})
    with pytest.raises(ConnectionError):
        RoundMember(open_stepper, session.scheme.train).run(link)
    assert [reference() for reference in references] == [None, None]


def test_a_profiler_does_not_hold_the_state_during_its_step():
    state = set()
    reference = weakref.ref(state)
    with Profiler().record_step(state):
        del state
        assert reference() is None
