"""Large entries are sent in parts, so that heartbeats can be sent between the parts.

The next part is sent when the voter has acknowledged the previous one. After the last part, the
whole entry is handled and answered like an append.
"""

from __future__ import annotations

from msgspec import Struct

from raftlog.node.quorum.message_types import AppendEntries, EntryPart


class PartsSent(Struct):
    """An entry on its way to a voter."""

    index: int
    # The entry's term. After a change of leaders there may be another entry with this index.
    term: int
    position: int = 0


class PartsReceived:
    """The parts of an entry that have arrived from the leader."""

    def __init__(self) -> None:
        self._entry = (0, 0, 0)  # The leader's term, the index and the term of the entry.
        self._command = bytearray()

    def add(self, part: EntryPart) -> int:
        """Add a part if it continues the entry. Return the position of the next one."""
        entry = (part["term"], part["index"], part["entry_term"])
        if entry != self._entry:
            self._entry = entry
            self._command = bytearray()
        if part["position"] == len(self._command):
            self._command += part["data"]
        return len(self._command)

    def take(self, part: EntryPart) -> AppendEntries:
        """Return the append with the whole entry, whose last part is `part`."""
        command = bytes(self._command)
        self._entry = (0, 0, 0)
        self._command = bytearray()
        return {
            "type": "append_entries",
            "term": part["term"],
            "commit_index": part["commit_index"],
            "prevLogIdx": part["index"] - 1,
            "prevLogTerm": part["previous_term"],
            "entries": [(command, part["index"], part["entry_term"])],
        }
