"""Finds out which checkpoints the disks really have, whatever the run believes."""

import contextlib
import json
from collections import defaultdict
from typing import NamedTuple

from diamond.runtime.base.storage.masks import MASKS_FILE
from diamond.runtime.core.checkpoints import manifest
from tests.simulation.disks import read_manifest
from tests.simulation.scheduler import COORDINATOR


class Checkpoint(NamedTuple):
    step: int
    history: str | None


class Survey:
    """The intact checkpoints of all hosts at one moment.

    Attributes:
        held: For each host, the metadata of each of its checkpoints.
    """

    def __init__(self, world, settings):
        self._settings = settings
        self._sites = [f"site{number}" for number in range(settings.num_sites)]
        hosts = [COORDINATOR, *self._sites]
        self._directories = {host: world.list_directories(host) for host in hosts}
        self.held = {host: {} for host in hosts}
        for host, directories in self._directories.items():
            for directory in directories:
                self.held[host] |= read_checkpoints(directory / "last-copy")
                self.held[host] |= read_checkpoints(directory)
            if settings.is_masked and host != COORDINATOR:
                # A masked save ends with its transcript, without which it is of no use.
                usable = self._read_listed(host, MASKS_FILE, list_transcribed)
                self.held[host] = {
                    x: meta for x, meta in self.held[host].items() if x in usable
                }

    def find_copied(self):
        return set(self.held[COORDINATOR])

    def find_surviving(self, without=None):
        """Returns the checkpoints whose parts are all on disks, except one host's."""
        at_sites = self.find_at_sites(without=without)
        return at_sites if without == COORDINATOR else at_sites | self.find_copied()

    def find_at_sites(self, *, without=None, only_archived=False):
        settings = self._settings
        parts = defaultdict(set)
        for host in set(self._sites) - {without}:
            for checkpoint, meta in self.held[host].items():
                fits = meta["mesh"].get("stage", 1) == settings.num_stages
                if fits and (meta["archived"] or not only_archived):
                    # Under masks, no site can go on from another's checkpoint.
                    part = host if settings.is_masked else meta.get("stage")
                    parts[checkpoint].add(part)
        num_parts = settings.num_sites if settings.is_masked else settings.num_stages
        return {x for x, held in parts.items() if len(held) == num_parts}

    def find_at_teams(self):
        """Returns the checkpoints that all stages of some one replica have."""
        size = self._settings.num_stages
        teams = (self._sites[x : x + size] for x in range(0, len(self._sites), size))
        return {
            checkpoint
            for team in teams
            for checkpoint in self.held[team[0]]
            if all(checkpoint in self.held[host] for host in team)
        }

    def find_redundant(self):
        """Returns the checkpoints that would outlive any one disk."""
        return set.intersection(*map(self.find_surviving, self.held))

    def find_recorded(self):
        """Returns the checkpoints that the record on the coordinator's disk has."""
        return self._read_listed(COORDINATOR, "record.json", list_kept)

    def find_mentioned(self):
        """Returns the checkpoints that the record or any backup of it has."""
        backups = (
            self._read_listed(host, "memo.json", list_kept) for host in self.held
        )
        return self.find_recorded().union(*backups)

    def _read_listed(self, host, name, list_checkpoints):
        listed = set()
        for directory in self._directories[host]:
            for path in (directory / name, directory / "sites" / name):
                with contextlib.suppress(FileNotFoundError, json.JSONDecodeError):
                    listed |= list_checkpoints(json.loads(path.read_bytes()))
        return listed


def list_kept(record):
    """Returns the checkpoints in the JSON of a record, or of its backup."""
    return {Checkpoint(*entry) for entry in (*record["saved"], *record["archived"])}


def list_transcribed(masks):
    """Returns the checkpoints whose transcripts are in the JSON of a `MASKS_FILE`."""
    names = map(str.split, masks["transcripts"])
    return {Checkpoint(int(step), history) for step, history in names}


def read_checkpoints(directory):
    """Returns the metadata of each intact checkpoint from which a run can go on."""
    checkpoints = {}
    for path in directory.glob(f"checkpoints/step-*/{manifest.NAME}"):
        saved = read_manifest(path.parent)
        history = saved.meta.get("history")
        if history and saved.files == manifest.record_files(path.parent):
            checkpoints[Checkpoint(saved.step, history)] = saved.meta
    return checkpoints
