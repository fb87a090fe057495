"""Remembers what the previews of `--free` have shown, so that an order gives up nothing else."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from raftlog.core.tiering.copies import Stamp
from raftlog.core.tiering.moments import Moment, MomentId
from raftlog.core.tiering.segments import RemoteName
from raftlog.errors import InvalidRequest
from raftlog.ids import Offset, TopicId

PREVIEWS_MAX: Final = 8  # A broker forgets the oldest one.


@dataclass(kw_only=True)
class Shown:
    """What one broker has offered to give up, besides the moments before `newest_moment`."""

    newest_moment: MomentId | None = None
    topics: set[TopicId] = field(default_factory=set)
    end_offsets: dict[RemoteName, Offset] = field(default_factory=dict)  # The deleted records end here.
    stamps: dict[RemoteName, set[Stamp]] = field(default_factory=dict)  # These are objects of copies.

    def add_records(self, name: RemoteName, end_offset: Offset) -> None:
        self.end_offsets[name] = max(end_offset, self.end_offsets.get(name, 0))

    def is_needed_by(self, moment: Moment) -> bool:
        """Return True if a moment has some of these topics or records."""
        ends = {(name.topic_id, name.partition): end for name, end in self.end_offsets.items()}
        return any(cut.topic_id in self.topics or cut.start_offset < ends.get((cut.topic_id, cut.partition), 0) for cut in moment.cuts)


class Previews:
    def __init__(self) -> None:
        self._shown: dict[str, Shown] = {}
        self._count = 0

    def add(self, shown: Shown, *, now_ms: int) -> str:
        """Return the id of a new preview. The time sets it apart from those before a restart."""
        self._count += 1
        preview_id = f"{now_ms}-{self._count}"
        self._shown[preview_id] = shown
        if len(self._shown) > PREVIEWS_MAX:
            del self._shown[next(iter(self._shown))]
        return preview_id

    def get(self, preview_id: str) -> Shown:
        """Raises InvalidRequest."""
        if preview_id not in self._shown:
            raise InvalidRequest("This broker no longer knows what it has offered to give up. Run the command again.")
        return self._shown[preview_id]
