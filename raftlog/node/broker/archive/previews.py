"""Remembers what the previews of `--free` have shown, so that an order deletes nothing else."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from raftlog.base.errors import InvalidRequest
from raftlog.base.ids import Offset, TopicId
from raftlog.node.broker.archive.history import History
from raftlog.node.core.archive import state
from raftlog.node.core.archive.backups import Stamp
from raftlog.node.core.archive.restore_points import RestorePointId
from raftlog.node.core.archive.segments import ArchiveName

PREVIEWS_MAX: Final = 8  # A broker forgets the oldest one.


@dataclass(kw_only=True)
class Shown:
    """What one broker offered to delete, besides restore points before `newest_restore_point`."""

    newest_restore_point: RestorePointId | None
    metadata_stamp: state.Stamp  # The broker's metadata had this stamp at the preview.
    deletions: dict[TopicId, state.Stamp] = field(default_factory=dict)
    # For each partition, the offset at which the deleted records end.
    end_offsets: dict[ArchiveName, Offset] = field(default_factory=dict)
    # For each partition, the heads and pieces of its backup.
    stamps: dict[ArchiveName, set[Stamp]] = field(default_factory=dict)

    def add_records(self, name: ArchiveName, end_offset: Offset) -> None:
        self.end_offsets[name] = max(end_offset, self.end_offsets.get(name, 0))

    def is_needed_by(self, history: History) -> bool:
        """Return True if a restore point of `history` may have some of these topics or records.

        `stamps` need no check. The deleted pieces among them lie below `end_offsets`. The others
        were needless for `newest_restore_point`, and so are needless for each later restore point.
        """
        if any(history.needs_topic(deletion) for deletion in self.deletions.values()):
            return True
        # If a restore point from after the preview lacks a partition, it was deleted, and no later
        # restore point has it.
        may_get_partitions = history.begins_before(self.metadata_stamp)
        return any(
            history.needed_start(name, end_offset) < end_offset
            for name, end_offset in self.end_offsets.items()
            if may_get_partitions or history.has_cut(name)
        )


class Previews:
    def __init__(self) -> None:
        self._shown: dict[str, Shown] = {}
        self._count = 0

    def add(self, shown: Shown, *, now_ms: int) -> str:
        """Remember a preview, and return its id. The time makes the id unique across restarts."""
        self._count += 1
        preview_id = f"{now_ms}-{self._count}"
        self._shown[preview_id] = shown
        if len(self._shown) > PREVIEWS_MAX:
            del self._shown[next(iter(self._shown))]
        return preview_id

    def get(self, preview_id: str) -> Shown:
        """Return what a preview has shown. Raises InvalidRequest if it is forgotten."""
        if preview_id not in self._shown:
            raise InvalidRequest(
                "This broker no longer knows what it has offered to give up. Run the command again."
            )
        return self._shown[preview_id]
