"""What the commands ask a broker about its archive, and what they order it to do.

A question is a hidden config of the broker in DescribeConfigs, and its value is the answer. An
order is a hidden config in IncrementalAlterConfigs, which the broker carries out and does not
store. So the usual ACLs of the cluster apply to both. A broker without an archive leaves a question
out, as Kafka and earlier releases do.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftlog.base.protocol.json_report import BYTES_MAX, JsonReport

# The answer has an error unless the archive is this cluster's.
OWNER: Final = "raftlog.archive.owner"
TAKE_LOSSES: Final = "raftlog.archive.take.losses"  # What `archive.claim=take` would give up.
FREEABLE: Final = "raftlog.archive.freeable"  # What the order FREE would give up.
FREED: Final = "raftlog.archive.freed"  # The result of the last order that frees.
QUESTIONS: Final = frozenset({OWNER, TAKE_LOSSES, FREEABLE, FREED})

ORDER: Final = "raftlog.archive.order"
NOW: Final = "now"  # Archive all that is waiting.
FREE: Final = "free"  # Give up old restore points, deleted topics and deleted records.
# Do the same, but keep all that the newest restore point needs.
FREE_UNNEEDED: Final = "free.unneeded"
FREE_RESTORE_POINTS: Final = "free.moments"  # Give up only the old restore points.
# The error message for any other order begins with this text.

LINES_MAX: Final = 50
ERROR_CHARACTERS_MAX: Final = 2000


class ArchiveAnswer(JsonReport, frozen=True, kw_only=True):
    """The answer to a question. While `is_pending`, the broker is still at work: ask again.

    An order that frees storage may end with a space and the `preview_id` of an answer to FREEABLE.
    The broker then deletes only what that answer has listed.
    """

    is_pending: bool = False
    error: str = ""
    lines: tuple[str, ...] = ()
    preview_id: str = ""

    def format(self) -> str:
        """Return the JSON, with as many lines as fit. A last line counts the omitted ones."""
        count = len(self.lines) if self.preview_id else LINES_MAX
        error = self.error[:ERROR_CHARACTERS_MAX]
        while True:
            lines = self.lines[:count]
            if count < len(self.lines):
                lines += (f"and {len(self.lines) - count:,} more",)
            text = msgspec.json.encode(msgspec.structs.replace(self, error=error, lines=lines))
            if len(text) <= BYTES_MAX:
                return text.decode()
            count //= 2
