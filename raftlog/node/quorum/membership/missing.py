"""Reports which voters are missing while there is no leader.

The report goes to the node's log, and to a file that `raftlog doctor` reads.
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import Struct

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import NodeId
from raftlog.node.storage.side_files.checkpoints import replace_unsynced

FILE: Final = "raftlog-missing.json"
# A line is logged when the reasons change, and again after this many reports with the same reasons.
REPORTS_SKIPPED_MAX: Final = 30
# After this many reports in a row, the file stays when the node stops.
LASTING_REPORTS: Final = 3
# A voter sends its refusal only as text, and the file stores only that text. So this wording is
# part of both formats, also for earlier releases, and must stay.
OTHER_CLUSTER: Final = "node {peer} belongs to cluster {theirs}, not to {ours}"
_OTHER_CLUSTER_PATTERN: Final = re.compile(
    OTHER_CLUSTER.format(peer=r"(\d+)", theirs=r"(.+?)", ours=r"([\w-]+)")
)
LOGS_LOST: Final = (
    "a majority of controllers with a metadata log. If their disks are lost, see: "
    "raftlog quorum recover --help"
)
NEVER_WORKED: Final = (
    "This node has never been part of a working cluster. If the other cluster is the right one, "
    "stop this node, move the contents of its log "
    "directories away, and run this for each with the id of that cluster: "
    "raftlog disk accept DIRECTORY --cluster-id CLUSTER_ID"
)

_log = logging.getLogger(__name__)


class Missing(Struct, frozen=True, kw_only=True):
    """What a controller knows about the voters while it has no leader."""

    node_id: NodeId
    seen_ms: int
    voters: tuple[NodeId, ...]
    silent: Mapping[NodeId, str]  # The voters that are not connected, and why.
    empty: tuple[NodeId, ...]  # The voters that have lost their logs.

    @property
    def has_majority(self) -> bool:
        return 2 * len(set(self.voters) - set(self.silent) - set(self.empty)) > len(self.voters)

    @property
    def is_lost(self) -> bool:
        """True if so many voters have lost their logs that the silent ones would not help.

        Of two voters, one log is enough.
        """
        return len(self.voters) > 2 and 2 * len(self.empty) >= len(self.voters)

    @property
    def other_clusters(self) -> dict[NodeId, str]:
        """The cluster ids of the voters that belong to another cluster."""
        clusters = {}
        for node_id, reason in self.silent.items():
            if match := _OTHER_CLUSTER_PATTERN.search(reason):
                # The reason may be about either side: this node, or the voter.
                named_node, its_cluster, other_cluster = match.groups()
                is_about_this_node = int(named_node) == self.node_id
                clusters[node_id] = other_cluster if is_about_this_node else its_cluster
        return clusters

    @staticmethod
    def parse(content: bytes) -> Missing | None:
        """Parse the file. Return None if it is damaged, which can happen as it is not synced."""
        try:
            return msgspec.json.decode(content, type=Missing)
        except msgspec.DecodeError:
            return None


class MissingReports:
    """The reports of one controller."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._path = f"{directory}/{FILE}"
        self._may_exist = True
        self._reported = ""
        self._skipped = 0
        self._count = 0  # Reports in a row without a majority.
        self._is_lasting = False

    def report(self, missing: Missing, *, is_led: bool, is_new: bool = False) -> None:
        """Log the missing voters, and write the file if they leave no majority.

        `is_led` is True if there is a leader. `is_new` is True if the metadata log of this node is
        empty, and was not lost.
        """
        reasons = ", ".join(
            f"node {node_id} ({reason})" for node_id, reason in missing.silent.items()
        )
        if is_new and missing.other_clusters:
            reasons += f". {NEVER_WORKED}"
        if not is_led and missing.is_lost:
            reasons = LOGS_LOST
        if reasons and (reasons != self._reported or self._skipped >= REPORTS_SKIPPED_MAX):
            _log.warning(
                "%s; waiting for %s",
                "this node may not vote yet" if is_led else "there is no active controller",
                reasons,
            )
            self._skipped = 0
        self._reported = reasons
        self._skipped += 1

        if is_led or missing.has_majority:
            self.withdraw()
            return
        self._may_exist = True
        self._count += 1
        self._is_lasting = (
            missing.is_lost or self._count >= LASTING_REPORTS or bool(missing.other_clusters)
        )
        with contextlib.suppress(StorageError):  # It is only a hint.
            replace_unsynced(self._files, self._path, msgspec.json.encode(missing))

    def close(self) -> None:
        """Keep the file only if the problem has lasted.

        The last node of a cluster that is being stopped also misses the others.
        """
        if self._count and not self._is_lasting:
            self.withdraw()

    def withdraw(self) -> None:
        """Remove the file, because there is a leader or a majority that can elect one."""
        self._count = 0
        if self._may_exist:
            self._may_exist = False
            with contextlib.suppress(StorageError):
                if self._files.exists(self._path):
                    self._files.remove(self._path)
