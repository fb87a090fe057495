"""PURE: checks that the database can continue the stream where the capture has left it.

PostgreSQL does not check that. It begins wherever its slot is, and skips the rest without an error.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.ids import CAPTURE_TOPIC_PREFIX
from raftlog.base.text.pasting import to_paste

from .database import History, Publication, Slot
from .losses import InvalidSlot, Loss
from .pgoutput import lsn_text
from .state import Identity, Position

# The last two happen on a standby, and show after its promotion.
INVALIDATIONS: Final = {
    "wal_removed": "it retained more than max_slot_wal_keep_size",
    "idle_timeout": "it was unused for longer than idle_replication_slot_timeout",
    "rows_removed": "VACUUM has removed rows that it needed, as without hot_standby_feedback",
    "wal_level_insufficient": "the primary's wal_level was not logical",
}


def check_history(identity: Identity, position: Position, history: History) -> None:
    """Raise Loss unless the server has the WAL up to the position."""
    if not position.lsn:
        return
    if history.system_id != identity.system_id:
        raise Loss(
            f"this is not the server that was captured from {identity.address}: it is another one, "
            "or it was upgraded or created again. For a second server, use another --prefix",
            facts=("server", history.system_id),
        )
    known_count = len(identity.timelines)
    if history.timelines[:known_count] != identity.timelines:
        raise Loss(
            "the database is not on the timeline that was captured, nor on a later one",
            facts=("timeline", history.timelines),
        )
    newly_ended = history.timelines[known_count:]
    end_lsn = newly_ended[0][1] if newly_ended else history.end_lsn
    if position.lsn > end_lsn:
        raise Loss(
            f"the database has failed over or was restored, and has lost the WAL from "
            f"{lsn_text(end_lsn)} to {lsn_text(position.lsn)}, which was captured",
            facts=("WAL", position.lsn, history.timelines),
        )


def invalidation_of(name: str, slot: Slot) -> str:
    """Return a sentence with PostgreSQL's reason for a lost slot."""
    reason = str(slot.invalidation_reason)
    why = f", because {INVALIDATIONS[reason]}" if reason in INVALIDATIONS else ""
    return f"PostgreSQL has invalidated the slot {name} ({reason}){why}"


def check_slot(name: str, slot: Slot | None, position: Position) -> None:
    """Raise Loss unless the slot has all changes after the position."""
    no_slot = ("slot", position.lsn)  # Dropping an invalidated slot is no further loss.
    if slot is not None and slot.is_lost:
        raise InvalidSlot(
            f"{invalidation_of(name, slot)}, so changes are lost. To copy all tables again, run"
            + to_paste(f"SELECT pg_drop_replication_slot('{name}')"),
            facts=no_slot,
        )
    if not position.lsn:
        return
    if slot is None:
        raise Loss(
            f"the database has no slot {name}, so the changes since {lsn_text(position.lsn)} are "
            "lost: it was dropped, or a failover or a restore has not kept it",
            facts=no_slot,
        )
    if slot.confirmed_lsn > position.lsn:
        raise Loss(
            f"the slot {name} is at {lsn_text(slot.confirmed_lsn)}, but the topics end at "
            f"{lsn_text(position.lsn)}: the cluster was restored or has lost its last records, "
            "or the slot was created again or read by another program"
        )


def unknown_slot(name: str, slot: Slot, capture: str) -> Loss:
    return Loss(
        f"the database has the slot {name}, but this cluster has no capture {capture}: it has "
        "lost its data, or the slot belongs to another cluster. If the capture moves from there, "
        f"delete the empty topic {CAPTURE_TOPIC_PREFIX}{capture} here, and mirror and promote it. "
        "For a second capture, use another --name",
        facts=("unknown slot", slot.confirmed_lsn),
    )


def check_publication(
    name: str, publication: Publication | None, identity: Identity, position: Position
) -> None:
    """Raise Loss if the publication may have left out changes."""
    if not position.lsn:
        return
    if publication is None or publication.oid != identity.publication_oid:
        raise Loss(f"the publication {name} was dropped, so changes may be missing")
    # The options may have been changed and then restored, which leaves only a new `xmin`.
    # A change of the owner also gives a new `xmin`, but loses nothing.
    has_same_owner = publication.owner_oid == identity.publication_owner_oid
    was_altered = has_same_owner and publication.xmin != identity.publication_xmin
    if was_altered or not publication.has_all_changes:
        raise Loss(f"the options of the publication {name} were changed, so changes may be missing")
