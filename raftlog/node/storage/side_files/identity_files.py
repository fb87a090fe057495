"""Checks and repairs the two files that say which node a log directory belongs to.

Kafka's `meta.properties` has no checksum, and operators edit it. So the inventory,
`raftlog-directory.json`, has a checksum and holds a copy of it.

- A missing or garbled `meta.properties` is restored from that copy. One with a completely
  different id is treated as a deliberate edit, and stays.
- At startup, one flipped bit in the inventory is corrected. An inventory with more damage is set
  aside, and its directory then counts as a stale clone: see inventory.py.
- A damaged file is saved with the suffix `.damaged` before it is replaced or removed.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftlog.base.environment import Files
from raftlog.base.ids import NO_UUID, NodeId, format_uuid
from raftlog.node.storage.side_files import inventory
from raftlog.node.storage.side_files.checkpoints import META_PROPERTIES, MetaProperties
from raftlog.node.storage.side_files.file_damage import (
    CHANGED,
    FLIPPED_BIT,
    KEPT_SUFFIX,
    MISSING,
    UNREADABLE,
    Content,
    DamagedFile,
    read_content,
    read_content_later,
    repaired,
)
from raftlog.node.storage.side_files.inventory import INVENTORY, Inventory
from raftlog.node.storage.side_files.json_checksums import verified

SIMILARITY_MIN: Final = 0.6  # Two random ids have far less in common.


class IdentityRepair(NamedTuple):
    """A damaged file and its new content. If `content` is None, the file is removed."""

    damage: DamagedFile
    found: Content
    content: bytes | None


def check_identity(files: Files, directory: str, *, node_id: NodeId | None) -> list[IdentityRepair]:
    """Return the repairs that startup would make, without making them.

    `node_id` is the id in the node's settings. Raises StorageError.
    """
    meta = read_content(files, f"{directory}/{META_PROPERTIES}")
    path = f"{directory}/{INVENTORY}"
    found = read_content(files, path)
    if found.problem == MISSING:
        return []
    if found.problem == meta.problem == UNREADABLE:
        return []  # The disk has failed, and the directory goes offline.

    try:
        if found.problem is not None:
            raise ValueError(found.problem)
        known = inventory.parse(found.data)
    except ValueError as error:
        return [IdentityRepair(DamagedFile(path, str(error)), found, None)]
    repairs = _repairs_of_meta(directory, meta, known, node_id=node_id)
    if (content := verified(found.data)) != found.data:
        repairs.append(IdentityRepair(DamagedFile(path, FLIPPED_BIT), found, content))
    return repairs


def heal_identity(files: Files, directory: str, *, node_id: NodeId) -> list[DamagedFile]:
    """Repair the files of a log directory before it is opened. Raises StorageError."""
    repairs = check_identity(files, directory, node_id=node_id)
    for damage, found, content in repairs:
        if found.problem != MISSING:
            files.replace(damage.path + KEPT_SUFFIX, found.data)
        if content is None:
            files.remove(damage.path)
        else:
            files.replace(damage.path, content)
    return [repaired(repair.damage.path, repair.damage.reason) for repair in repairs]


async def scrub_identity(files: Files, directory: str, written: Inventory) -> list[DamagedFile]:
    """Repair the files of an open log directory. Nothing else may write its inventory meanwhile.

    Raises StorageError.
    """
    meta = await read_content_later(files, f"{directory}/{META_PROPERTIES}")
    path = f"{directory}/{INVENTORY}"
    found = await read_content_later(files, path)
    if found.problem == meta.problem == MISSING:
        # New files would make a bare mount point look like the disk.
        return [
            DamagedFile(
                directory, f"{META_PROPERTIES} and {INVENTORY} are missing; is its disk mounted?"
            )
        ]
    repairs = _repairs_of_meta(directory, meta, written, node_id=None)
    if found.problem is not None or found.data != inventory.encode(written):
        damage = DamagedFile(path, found.problem or CHANGED)
        repairs.append(IdentityRepair(damage, found, inventory.encode(written)))
    for repair in repairs:
        if repair.found.problem != MISSING:
            await files.replace_later(repair.damage.path + KEPT_SUFFIX, repair.found.data)
        await files.replace_later(repair.damage.path, repair.content or b"")
    return [repaired(repair.damage.path, repair.damage.reason) for repair in repairs]


def _repairs_of_meta(
    directory: str, found: Content, known: Inventory, *, node_id: NodeId | None
) -> list[IdentityRepair]:
    """Return the repair that `meta.properties` needs, if any, given its copy in the inventory."""
    if not known.meta_properties:
        return []  # An earlier release has written the inventory.
    copy = MetaProperties.parse(known.meta_properties)
    if node_id not in (None, copy.node_id):
        return []  # This is another node's directory, or the operator has given it to this one.
    reason = found.problem or _difference(found.data, copy)
    if reason is None:
        return []
    damage = DamagedFile(f"{directory}/{META_PROPERTIES}", reason)
    return [IdentityRepair(damage, found, copy.format())]


def _difference(content: bytes, copy: MetaProperties) -> str | None:
    """Return how `meta.properties` is damaged.

    Return None if it equals its copy, or if it was given a completely different id.
    """
    try:
        found = MetaProperties.parse(content.decode())
    except ValueError:
        return "a field is missing or has no valid value"
    if found.directory_id == NO_UUID:
        return "directory.id is missing"
    if found.node_id != copy.node_id:
        return "node.id has changed"
    if _is_garbled(found.cluster_id, copy.cluster_id):
        return "cluster.id has changed"
    if _is_garbled(format_uuid(found.directory_id), format_uuid(copy.directory_id)):
        return "directory.id has changed"
    return None


def _is_garbled(found: str, copy: str) -> bool:
    """True if `found` looks like a damaged version of the id `copy`, and not like another id."""
    if found == copy:
        return False
    # The import is slow and rarely needed, because the two ids are nearly always the same.
    from difflib import SequenceMatcher

    return (
        copy.startswith(found)
        or not found.isprintable()
        or SequenceMatcher(a=found, b=copy).ratio() > SIMILARITY_MIN
    )
