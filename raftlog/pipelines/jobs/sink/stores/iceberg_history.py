"""Expires the old snapshots of an Iceberg table, and deletes the files that only they needed.

pyiceberg's own expiry deletes nothing. No directory is listed here, so a file that no snapshot has
named is never deleted, such as one of a commit that is still being written.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, Final

from pyiceberg.table.refs import SnapshotRefType
from pyiceberg.table.snapshots import ancestors_of
from pyiceberg.table.update import AssertRefSnapshotId, AssertTableUUID, RemoveSnapshotsUpdate
from pyiceberg.utils.properties import property_as_bool

SNAPSHOTS_KEPT: Final = 100  # Each snapshot makes all later commits slower.
KEPT_PROPERTY: Final = "history.expire.min-snapshots-to-keep"
AGE_PROPERTY: Final = "history.expire.max-snapshot-age-ms"
GC_PROPERTY: Final = "gc.enabled"  # It is false if other tables may share the files.


def expire_snapshots(table: Any, *, now_ms: int, period_ms: int | None = None) -> list[Any]:
    """Expire the ancestors of the current snapshot that no branch or tag keeps, and return them.

    The minimum number of snapshots keeps none for longer than `period_ms`.
    Raises CommitFailedException if a branch or a tag has moved meanwhile.
    """
    table.refresh()
    references = table.refs()
    kept = {each for ref in references.values() for each in _kept_by(ref, table, now_ms, period_ms)}
    history = ancestors_of(table.current_snapshot(), table.metadata)
    old = [snapshot for snapshot in history if snapshot.snapshot_id not in kept]
    if old:
        # pyiceberg's public method has no conditions, so it could expire the target of a rollback.
        unmoved = (
            AssertRefSnapshotId(ref=name, snapshot_id=reference.snapshot_id)
            for name, reference in references.items()
        )
        table._do_commit(
            (RemoveSnapshotsUpdate(snapshot_ids=[each.snapshot_id for each in old]),),
            (AssertTableUUID(uuid=table.metadata.table_uuid), *unmoved),
        )
    return old


def _kept_by(reference: Any, table: Any, now_ms: int, period_ms: int | None) -> Iterator[int]:
    """Yield the ids of the snapshots that a tag or a branch keeps."""
    yield reference.snapshot_id
    if reference.snapshot_ref_type != SnapshotRefType.BRANCH:
        return
    properties = table.properties
    count = reference.min_snapshots_to_keep or int(properties.get(KEPT_PROPERTY, SNAPSHOTS_KEPT))
    age_ms = reference.max_snapshot_age_ms or int(properties.get(AGE_PROPERTY, 0))
    replaced_ms = now_ms
    head = table.snapshot_by_id(reference.snapshot_id)
    for index, snapshot in enumerate(ancestors_of(head, table.metadata)):
        # The age counts from the next commit, because a query may have begun just before that.
        is_overdue = period_ms is not None and now_ms - replaced_ms >= period_ms
        if (index >= count or is_overdue) and (not age_ms or now_ms - replaced_ms >= age_ms):
            return
        yield snapshot.snapshot_id
        replaced_ms = snapshot.timestamp_ms


def delete_files(table: Any, expired: Sequence[Any]) -> None:
    """Delete the files of expired snapshots that no snapshot of the table has.

    The tables of earlier releases lack AGE_PROPERTY, and keep their files until they get it.
    """
    properties = table.properties
    may_delete = AGE_PROPERTY in properties and property_as_bool(properties, GC_PROPERTY, True)
    if not expired or not may_delete:
        return
    kept = _manifests_of(table, table.snapshots())
    unused = {
        path: each for path, each in _manifests_of(table, expired).items() if path not in kept
    }
    files = {path for manifest in unused.values() for path in _files_in(table, manifest)}
    for manifest in kept.values() if files else ():
        files.difference_update(_files_in(table, manifest))

    lists = {each.manifest_list for each in expired}
    lists -= {each.manifest_list for each in table.snapshots()}
    for path in chain(files, unused, lists):
        # A file in another place may be one that another program has added, and still uses.
        if path.startswith(table.location().rstrip("/") + "/"):
            with suppress(FileNotFoundError):
                table.io.delete(path)


def _manifests_of(table: Any, snapshots: Iterable[Any]) -> dict[str, Any]:
    manifests = (each for snapshot in snapshots for each in snapshot.manifests(table.io))
    return {manifest.manifest_path: manifest for manifest in manifests}


def _files_in(table: Any, manifest: Any) -> Iterator[str]:
    if manifest.has_added_files() or manifest.has_existing_files():
        for entry in manifest.fetch_manifest_entry(table.io, discard_deleted=True):
            yield entry.data_file.file_path
