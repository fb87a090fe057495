"""Creates pysyncobj's SyncObj, without the methods that would use the disk, unpickle data or loop.

pysyncobj has its clock and factories in the globals of one module. Each engine gets its own copy of
that module, so several voters with different clocks can run in one process.
"""

from __future__ import annotations

import importlib.util
import socket
from collections.abc import Callable
from typing import Any, Final

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import NodeId
from raftlog.node.quorum.engine.raft_state import RaftState
from raftlog.node.quorum.engine.standins import (
    EngineJournal,
    EngineSerializer,
    EngineTransport,
    NullPoller,
)
from raftlog.node.quorum.message_types import Message
from raftlog.node.quorum.states import Snapshot

PYSYNCOBJ_VERSION: Final = "0.3.17"
PROPOSALS_WAITING_MAX: Final = 10_000

_SOCKET_FUNCTIONS: Final = socket.inet_ntop, socket.inet_pton
# To find the module, Python imports its package. That takes 40 ms, so it must not wait until the
# event loop runs.
_SPEC: Final = importlib.util.find_spec("pysyncobj.syncobj")
# That import replaces these with functions that work only on Windows, for the whole process.
socket.inet_ntop, socket.inet_pton = _SOCKET_FUNCTIONS

# Private names of SyncObj that the engine uses. They are checked at the start, since they may
# change in any release.
_METHODS: Final = (
    "_SyncObj__onMessageReceived",
    "_SyncObj__doApplyCommand",
    "_SyncObj__loadDumpFile",
    "_SyncObj__tryLogCompaction",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__generateRaftTimeout",
    "_SyncObj__setState",
    "_checkCommandsToApply",
    "_applyCommand",
    "doTick",
)
_ATTRIBUTES: Final = (
    "_SyncObj__commandsQueue",
    "_SyncObj__commandsWaitingCommit",
    "_SyncObj__connectedNodes",
    "_SyncObj__lastResponseTime",
    "_SyncObj__needLoadDumpFile",
    "_SyncObj__newAppendEntriesTime",
    "_SyncObj__noopIDx",
    "_SyncObj__otherNodes",
    "_SyncObj__raftCommitIndex",
    "_SyncObj__raftCurrentTerm",
    "_SyncObj__raftElectionDeadline",
    "_SyncObj__raftLastApplied",
    "_SyncObj__raftLeader",
    "_SyncObj__raftMatchIndex",
    "_SyncObj__raftNextIndex",
    "_SyncObj__raftState",
    "_SyncObj__readonlyNodes",
)
_GLOBALS: Final = (
    "createJournal",
    "createPoller",
    "monotonicTime",
    "Serializer",
    "PIPE_NOTIFIER_ENABLED",
    "SyncObj",
    "SyncObjConf",
    "Node",
)


class EngineMismatch(RaftlogError):
    """The installed pysyncobj is not the version that raftlog was tested with."""


def own_copy() -> Any:
    """Return a new copy of pysyncobj's module. Raises EngineMismatch if it is not installed."""
    if _SPEC is None or _SPEC.loader is None:
        raise EngineMismatch("pysyncobj is not installed")
    module = importlib.util.module_from_spec(_SPEC)
    _SPEC.loader.exec_module(module)
    return module


def check(module: Any) -> None:
    """Check pysyncobj's version, and the private names that are used. Raises EngineMismatch."""
    if module.VERSION != PYSYNCOBJ_VERSION:
        raise EngineMismatch(
            f"pysyncobj {PYSYNCOBJ_VERSION} is needed, {module.VERSION} is installed"
        )
    missing = [name for name in _GLOBALS if not hasattr(module, name)]
    missing += [name for name in _METHODS if not callable(getattr(module.SyncObj, name, None))]
    if missing:
        raise EngineMismatch(f"pysyncobj lacks {', '.join(missing)}")


def check_attributes(raft: Any) -> None:
    """Check the private attributes of an instance. Raises EngineMismatch."""
    missing = [name for name in _ATTRIBUTES if not hasattr(raft, name)]
    if missing:
        raise EngineMismatch(f"pysyncobj lacks {', '.join(missing)}")


def create(
    state: RaftState,
    *,
    apply_command: Callable[[bytes, Callable[[bytes], object]], object],
    install_snapshot: Callable[[Snapshot], None],
    role_changed: Callable[[int, int], None],
    send: Callable[[NodeId, Message], None],
    send_appends: Callable[[], None],
) -> Any:
    """Return a SyncObj without threads, disk and network.

    The SyncObj calls the given functions instead of its own methods.
    """
    module = _prepared_copy(state, install_snapshot)
    stock: Any = module.SyncObj

    class Engine(stock):  # type: ignore[misc]
        new_node = module.Node

        def _SyncObj__doApplyCommand(self, command: bytes) -> object:
            return apply_command(command, super()._SyncObj__doApplyCommand)

        def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
            """Continue after a snapshot that was installed.

            The stock method would hide errors and unpickle data.
            """
            self._SyncObj__raftLastApplied = self._SyncObj__raftCommitIndex = (
                state.journal.first_index
            )
            self._SyncObj__commandsWaitingCommit.clear()

        def _SyncObj__tryLogCompaction(self) -> None: ...

        def _SyncObj__sendAppendEntries(self) -> None:
            """The stock method loops for a whole period if a follower needs a snapshot."""
            send_appends()

        def _SyncObj__generateRaftTimeout(self) -> float:
            return state.election_timeout_s()

        def _checkCommandsToApply(self) -> None:
            """Append the queued commands if this voter leads.

            Otherwise refuse them: the stock method would forward them.
            """
            if state.is_leader or not state.guards.commands_checked:
                super()._checkCommandsToApply()
                return
            while True:
                try:
                    _, answered = self._SyncObj__commandsQueue.get_nowait()
                except Exception:  # Empty. Its module depends on the Python version.
                    return
                answered(None, -1)

    settings = _settings(module, state, role_changed)
    syncobj = Engine(module.Node(state.node_id), [], settings, transport=EngineTransport(send))
    check_attributes(syncobj)
    return syncobj


def _settings(module: Any, state: RaftState, role_changed: Callable[[int, int], None]) -> Any:
    """Return pysyncobj's configuration: no thread, no batching and no membership changes."""
    timing = state.timing
    return module.SyncObjConf(
        autoTick=False,
        appendEntriesUseBatch=False,
        appendEntriesPeriod=timing.heartbeat_s,
        raftMinTimeout=timing.election_s_min,
        raftMaxTimeout=timing.election_s_max,
        connectionTimeout=timing.election_s_max,
        leaderFallbackTimeout=timing.leader_fallback_s,
        commandsQueueSize=PROPOSALS_WAITING_MAX,
        dynamicMembershipChange=False,
        onStateChanged=role_changed,
    )


def _prepared_copy(state: RaftState, install_snapshot: Callable[[Snapshot], None]) -> Any:
    """Return a copy of pysyncobj's module that uses this project's journal and clock."""
    module = own_copy()
    check(module)
    module.createJournal = lambda _path: EngineJournal(state.journal)
    module.createPoller = lambda _kind: NullPoller()
    module.Serializer = lambda *_: EngineSerializer(install_snapshot)
    module.monotonicTime = state.now_s
    module.PIPE_NOTIFIER_ENABLED = False
    return module
