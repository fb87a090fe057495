"""Copies the committed offsets of groups. They stay valid, because the records keep their offsets.

An offset is never beyond the end of the target, where a consumer would reset its offset. It has
no leader epoch, because the target has its own epochs.

The mirror's commits have MIRROR_MARK as their metadata, and follow the source forward and backward.
Any other offset was committed by a consumer on the target or by a promotion, and only moves
forward.
"""

from __future__ import annotations

import time
from collections.abc import Container, Mapping
from contextlib import suppress
from typing import Final, TypeAlias

from raftlog.admin.queries.groups import (
    SHARE,
    WITHOUT_MEMBERS,
    Commit,
    commit_offsets,
    commits_of,
    committed_by_name,
    list_groups,
)
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError, NotAuthorized
from raftlog.ids import MIRROR_MARK, GroupId, Offset, TopicPartition

from .source import asking

NO_COMMIT: Final = Commit(-1, "")
# Unchanged offsets are committed again after this time, so that they do not expire on the target.
REFRESH_S: Final = 3600.0

# For each mirrored partition of the source: its partition on the target, and the end there.
Ends: TypeAlias = Mapping[TopicPartition, tuple[TopicPartition, Offset]]


def groups_of(
    source: Brokers, partitions: Container[TopicPartition]
) -> dict[GroupId, dict[TopicPartition, Offset]]:
    """Return the groups with committed offsets in these partitions. Raises ClientError."""
    names = [group.name for group in list_groups(source) if group.type != SHARE]
    found = {
        name: {key: offset for key, offset in offsets.items() if key in partitions}
        for name, offsets in committed_by_name(source, names).items()
    }
    return {name: offsets for name, offsets in found.items() if offsets}


def groups_with_members(brokers: Brokers) -> set[GroupId]:
    """Return the names of the groups that have members. Raises ClientError."""
    return {group.name for group in list_groups(brokers) if group.state not in WITHOUT_MEMBERS}


class GroupCopier:
    """Copies the offsets that differ from the target's."""

    def __init__(self, source: Brokers, target: Brokers) -> None:
        self._source = source
        self._target = target
        self._refreshed_s = time.monotonic()

    def copy(self, ends: Ends) -> list[str]:
        """Return a warning for each group that was not copied. Raises ClientError."""
        with asking("source"):
            groups = groups_of(self._source, ends)
        with asking("target"):
            busy = groups_with_members(self._target)
            present = self._present(list(groups))

        warnings = []
        for name, offsets in groups.items():
            wanted = _on_target(
                {key: Commit(offset, MIRROR_MARK) for key, offset in offsets.items()}, ends
            )
            positions = {(key, commit.offset) for key, commit in wanted.items()}
            if name in busy:
                warnings.append(f"the group {name} has members on the target, and is not copied")
            elif not positions.issubset(present.get(name, {}).items()):
                try:
                    _commit(self._target, name, wanted)
                except ClientError as error:
                    warnings.append(f"the group {name} is not copied: {error}")
        return warnings

    def _present(self, names: list[GroupId]) -> Mapping[GroupId, Mapping[TopicPartition, Offset]]:
        """Return the target's offsets, or none if all must be committed. Raises ClientError."""
        if time.monotonic() - self._refreshed_s > REFRESH_S:
            self._refreshed_s = time.monotonic()
            return {}
        with suppress(NotAuthorized):  # The commit of that group gives a warning.
            return committed_by_name(self._target, names)
        return {}


def copy_for_good(source: Brokers, target: Brokers, name: GroupId, ends: Ends) -> None:
    """Copy a group for a promotion, with its own metadata. Raises ClientError."""
    with asking("source"):
        commits = {key: commit for key, commit in commits_of(source, name).items() if key in ends}
    with asking(f"target: group {name}"):
        _commit(target, name, _on_target(commits, ends))


def forget_deleted(source: Brokers, target: Brokers, ends: Ends) -> list[str]:
    """Remove the copied offsets that the source no longer has. Raises ClientError.

    A group that has committed in these partitions on the target keeps its offsets. One that has
    moved there may not have committed yet, so the returned notes say what was removed.
    """
    notes = []
    origins = {target_key: key for key, (target_key, _) in ends.items()}
    with asking("target"):
        listed = [each for each in list_groups(target) if each.type != SHARE]
    for name in (each.name for each in listed if each.state in WITHOUT_MEMBERS):
        copied = {}
        # Describe on the cluster also lists the groups that this user can't have copied.
        with asking(f"target: group {name}"), suppress(NotAuthorized):
            copied = {key: each for key, each in commits_of(target, name).items() if key in origins}
        if not copied or any(commit.metadata != MIRROR_MARK for commit in copied.values()):
            continue
        with asking(f"source: group {name}"):
            kept = commits_of(source, name)
        # Unlike OffsetDelete, this commit needs no further right.
        if deleted := {key: NO_COMMIT for key in copied if origins[key] not in kept}:
            with asking(f"target: group {name}"):
                _commit(target, name, deleted)
            places = ", ".join(f"{key} at {copied[key].offset}" for key in sorted(deleted))
            notes.append(
                f"the group {name} has lost offsets that the source no longer has: {places}. "
                "Set them again if it has moved to the target"
            )
    return notes


def _on_target(
    commits: Mapping[TopicPartition, Commit], ends: Ends
) -> dict[TopicPartition, Commit]:
    found = {}
    for key, commit in commits.items():
        target_key, end_offset = ends[key]
        found[target_key] = commit._replace(offset=min(commit.offset, end_offset))
    return found


def _commit(target: Brokers, name: GroupId, wanted: Mapping[TopicPartition, Commit]) -> None:
    """Commit the offsets. Only one with MIRROR_MARK may move backward. Raises ClientError."""
    present = commits_of(target, name)
    changed = {
        key: commit
        for key, commit in wanted.items()
        if key not in present
        or present[key].metadata == MIRROR_MARK
        or present[key].offset < commit.offset
    }
    if not changed:
        return
    offsets = {key: commit.offset for key, commit in changed.items()}
    metadata = {key: commit.metadata for key, commit in changed.items()}
    for key, error in commit_offsets(target, name, offsets, metadata).items():
        if error is not None:
            raise ClientError(f"{key}: {error}")
