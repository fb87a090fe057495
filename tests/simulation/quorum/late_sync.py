"""A planted bug that the tests of a voter, of a quorum and of a whole cluster share."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from raftlog.node.quorum.voter import Voter


def late_sync() -> AbstractContextManager[Any]:
    """A voter sends messages and applies entries before it has synced its log."""

    def speak_then_sync(self: Voter) -> None:
        if self.engine.recovery.is_complete:
            self._on_returned()
            self.engine.recovery.end()
        self._flush()
        self.applier.show_ready()
        self.journal.sync()

    return mock.patch.object(Voter, "_sync_then_speak", speak_then_sync)
