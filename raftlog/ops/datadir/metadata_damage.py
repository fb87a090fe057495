"""Checks the metadata log and the identity files of a log directory, as a start would.

Nothing is changed.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.ids import METADATA_TOPIC, NodeId
from raftlog.base.slices import at_once
from raftlog.node.quorum.disk.snapshots import BOOTSTRAP_FILE
from raftlog.node.quorum.repair.bootstrap_file import check_bootstrap
from raftlog.node.quorum.repair.kept_files import kept_logs
from raftlog.node.quorum.repair.survey import survey
from raftlog.node.quorum.voter_set import VoterSet, voters_of_settings
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files.file_damage import DamagedFile
from raftlog.node.storage.side_files.identity_files import check_identity

LOOKS_MAX: Final = 3  # The check is repeated, because a running node changes its files.


class MetadataDamage(NamedTuple):
    """What is wrong with the files of a controller."""

    repairable: tuple[DamagedFile, ...] = ()  # The node repairs them from its other files.
    lost: tuple[DamagedFile, ...] = ()  # Entries or votes that only other controllers have.
    is_only_voter: bool = False
    kept_log: str | None = None  # The damaged log, while the node is copying a new one.


def damaged_identity_files(place: Path, node_id: NodeId | None) -> list[DamagedFile]:
    """Return the identity files that the node will repair at its start. Raises StorageError."""
    return [repair.damage for repair in check_identity(OsFiles(), str(place), node_id=node_id)]


def metadata_damage(place: Path, node_id: NodeId, settings: Settings | None) -> MetadataDamage:
    """Check the metadata log in a log directory. Raises StorageError.

    If there is damage, the check is repeated until two results agree, at most LOOKS_MAX times.
    """
    found = MetadataDamage()
    for _ in range(LOOKS_MAX):
        earlier = found
        found = _look(place, node_id, settings)
        if found == earlier or not (found.repairable or found.lost):
            break
    return found


def has_lost_entries(place: Path) -> bool:
    """Return True if a log directory has a metadata log that lacks entries. Raises StorageError."""
    directory = place / f"{METADATA_TOPIC}-0"
    if not directory.is_dir():
        return False
    return at_once(survey(OsFiles(), str(directory), is_thorough=True)).lost_entries is not None


def _look(place: Path, node_id: NodeId, settings: Settings | None) -> MetadataDamage:
    files = OsFiles()
    directory = str(place / f"{METADATA_TOPIC}-0")
    found = at_once(survey(files, directory, is_thorough=True))
    listed = VoterSet()
    if settings is not None:
        listed = voters_of_settings(settings.voters, settings.controller_listener_names[0])
    is_only_voter = found.is_only_voter(node_id, listed)
    repairable = [repair.damage for repair in found.repairs]
    lost = found.losses
    if is_only_voter and found.lost_entries is None:
        repairable = [*repairable, *lost]
        lost = []
    bootstrap = check_bootstrap(files, str(place))
    if bootstrap is not None and bootstrap.problem is not None:
        repairable.append(DamagedFile(str(place / BOOTSTRAP_FILE), bootstrap.problem))
    kept = kept_logs(files, directory) if found.has_lost_log else []
    return MetadataDamage(tuple(repairable), tuple(lost), is_only_voter, kept[-1] if kept else None)
