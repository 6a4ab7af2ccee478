"""Reads what the commands tell their users, to count recoveries and judge warnings."""

import re

RECOVERIES = {
    "goes on where it was": "a stream goes on in a new call",
    "is relayed: its link has broken": "the relay replaces a direct route",
    "resuming from step": "a site restores a checkpoint",
    r"its stage of step \d+ from the copy": "a stage comes from the copy",
    r"its stage of step \d+ from site": "a stage comes from another replica",
    "are here already": "a download goes on after a restart",
    "caught up at step": "a replica catches up by means",
    "getting the state of another": "a replica gets another's state",
    "so all go back|so they start at": "all go back to an older step",
    "repeating from step": "all repeat the steps before a NaN",
    "was renamed to": "a damaged checkpoint is set aside",
    "rejoined": "a site rejoins",
    "all have saved, and wait": "all save for a site that leaves",
    "rebuilt the run": "the record is rebuilt",
    "like an old backup": "the record catches up from a site",
    "is cut anew": "the model is cut anew",
}

_DAMAGES = "damage_checkpoint", "damage_copy", "damage_transfers"
_DISK_ERRORS = "fill_disk", "a read fails"
LOSSES = (
    *("damage_checkpoint", "replace_site", "forget_checkpoints", "restore_site"),
    *("cut_anew", "lose_all_but_copy", "delete_checkpoints", "lose_disk_after_the_end"),
    "revoke_lost_site",
)
# A run outlives most of its own bugs by trying again, and then only warns. So each of
# these needs one of the faults that can cause it.
CAUSES = {
    "is damaged|is corrupt|does not match its digest": _DAMAGES,
    r"copy of step \d+ failed|cannot be (sent|stored)": (*_DAMAGES, *_DISK_ERRORS),
    "so all go back|the best so far, is lost|could supply the model": LOSSES,
    "knows less of the run": ("restore_backup", "lose_all_but_copy", "restore_site"),
    "a prompt has failed": (),
    "although they should be equal|has not agreed|relayed: it sent": (),
}
_ANY = re.compile("|".join([*RECOVERIES, *CAUSES]))


def read_note(world, host, text):
    if not _ANY.search(text):
        return
    for pattern, recovery in RECOVERIES.items():
        if re.search(pattern, text):
            world.note_recovery(recovery)
    for pattern, faults in CAUSES.items():
        if re.search(pattern, text):
            world.require(
                world.has_struck(*faults), f"{host} says without cause: {text}"
            )
