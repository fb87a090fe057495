"""Replacements for pysyncobj's journal, transport, serializer and poller.

They have the method names that pysyncobj calls. Entries go to the journal, which the voter syncs.
Messages go to the engine's outbox.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftlog.base.ids import NodeId
from raftlog.node.quorum.disk.journal import Journal
from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.states import Snapshot


class EngineJournal:
    """The journal, with pysyncobj's method names."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.add = journal.add
        self.deleteEntriesFrom = journal.truncate_from
        self.getCurrentTerm = lambda: journal.term
        self.getVotedForNodeId = lambda: journal.voted_for
        self.setCurrentTerm = journal.set_term

    def __getitem__(self, item: Any) -> Any:
        return self._journal.entries[item]

    def __len__(self) -> int:
        return len(self._journal.entries)

    def clear(self) -> None:
        raise AssertionError("the engine never clears the journal: the voter installs snapshots")

    def deleteEntriesTo(self, position: int) -> None:
        raise AssertionError("the engine never deletes entries: the voter does")

    def setRaftCommitIndex(self, index: int) -> None:
        """Ignored: the commit index follows from the log and the next leader."""

    def getRaftCommitIndex(self) -> int:
        return self._journal.first_index

    def onOneSecondTimer(self) -> None: ...

    def _destroy(self) -> None: ...


class EngineTransport:
    """pysyncobj's Transport without a network. Messages go to the engine's outbox."""

    ready = True

    def __init__(self, send: Callable[[NodeId, Message], None]) -> None:
        self._send = send

    def _ignore(self, *callback: object) -> None:
        """Ignore a callback.

        RaftState calls pysyncobj directly. Utility messages would change voters and versions.
        """

    setOnNodeConnectedCallback = _ignore
    setOnNodeDisconnectedCallback = _ignore
    setOnMessageReceivedCallback = _ignore
    setOnReadonlyNodeConnectedCallback = _ignore
    setOnReadonlyNodeDisconnectedCallback = _ignore
    setOnUtilityMessageCallback = _ignore

    def send(self, node: Any, message: Message) -> bool:
        self._send(node.id, message)
        return True

    def destroy(self) -> None: ...


class EngineSerializer:
    """pysyncobj's Serializer, reduced to the installation of snapshots."""

    def __init__(self, install: Callable[[Snapshot], None]) -> None:
        self._install = install

    def setTransmissionData(self, snapshot: Snapshot) -> bool:
        self._install(snapshot)
        return True


class NullPoller:
    def poll(self, timeout: float) -> None: ...
