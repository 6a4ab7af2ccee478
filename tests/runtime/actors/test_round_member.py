"""A site that dials again makes a new member, and needs the memory of the old one."""

import weakref
from unittest.mock import MagicMock

import diamond
from diamond.runtime.actors.rounds import member


def test_a_member_is_freed_without_a_collection(monkeypatch):
    monkeypatch.setattr(member, "MeshEngine", MagicMock())
    session = MagicMock(scheme=diamond.Scheme("tiny"), passes=None)
    made = member.RoundMember(MagicMock(), MagicMock(), MagicMock(), session)
    reference = weakref.ref(made)
    del made
    assert reference() is None
