"""Copies the committed offsets of groups. They stay valid, because the records keep their offsets.

A program commits its input after it has written its output, which may be in any topic. So the
target gets the groups of one moment: the mirror reads the groups, then the source's ends, and
commits those offsets when all partitions have reached these ends. After a failover, a program may
repeat input, but never skips it. The moment also has the share groups: see queues.py.

An offset is never beyond the end of the target, where a consumer would reset its offset. It has
no leader epoch, because the target has its own epochs. A copy follows a reset on the source. An
offset that a consumer has committed on the target only moves forward: see `is_copy`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.base.ids import MIRROR_MARK, GroupId, TopicName, TopicPartition
from raftlog.clients.admin.group_results import GroupSummary
from raftlog.clients.admin.holdups import Holdup, Presence
from raftlog.clients.admin.queries.groups import (
    SHARE,
    WITHOUT_MEMBERS,
    Commit,
    commit_offsets,
    commits_by_name,
    commits_of,
    is_copy,
    list_groups,
    may_list_all_groups,
)
from raftlog.clients.admin.queries.offsets import EARLIEST, known_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.pipelines.job_state.problems import Problem

from .queues import Queues, copy_queues, read_queues
from .reporting import not_copied
from .source import Bounds, asking
from .topics import Ends, MirroredPartition, MirroredTopic

NO_COMMIT: Final = Commit(-1, "")
# Unchanged offsets are committed again after this time, so that they do not expire on the target.
REFRESH_S: Final = 3600.0
LATE_S: Final = 10.0  # A warning names the topics for which a moment has waited this long.
MAY_BE_HIDDEN: Final = "the source shows this user only the groups on which it has Describe"

type Commits = Mapping[TopicPartition, Commit]


class Groups(NamedTuple):
    """The groups of a cluster. The user may list the `hidden` ones, but not read them."""

    listed: Mapping[GroupId, GroupSummary]
    commits: Mapping[GroupId, Commits]
    hidden: Sequence[GroupId]
    queues: Queues = Queues()

    def within(self, partitions: Collection[TopicPartition]) -> dict[GroupId, Commits]:
        """Return the commits in these partitions, of the groups that have any."""
        found = {
            name: {key: commit for key, commit in commits.items() if key in partitions}
            for name, commits in self.commits.items()
        }
        return {name: commits for name, commits in found.items() if commits}

    def has_members(self, name: GroupId) -> bool:
        return name in self.listed and self.listed[name].state not in WITHOUT_MEMBERS

    def doubts(
        self, source: Brokers, partitions: Collection[TopicPartition]
    ) -> Iterator[str | Problem]:
        """Yield the signs that the source hides groups of these partitions. Raises ClientError."""
        if self.hidden:
            yield not_copied(hidden_text(self.hidden))
        has_groups = self.within(partitions) or self.queues.within(partitions)
        if not has_groups and not may_list_all_groups(source):
            yield f"no group of these topics was found, but {MAY_BE_HIDDEN}"


def hidden_text(names: Collection[GroupId]) -> str:
    return f"the user lacks Describe on these groups, so they are not copied: {', '.join(names)}"


def read_groups(
    brokers: Brokers, names: Collection[GroupId] | None = None, *, with_queues: bool = False
) -> Groups:
    """Return these groups, or all. Raises ClientError."""
    found = [group for group in list_groups(brokers) if names is None or group.name in names]
    listed = {group.name: group for group in found if group.type != SHARE}
    queues = read_queues(
        brokers, [each.name for each in found if with_queues and each.type == SHARE]
    )
    with suppress(NotAuthorized):
        return Groups(listed, commits_by_name(brokers, list(listed)), (), queues)
    # Describe on the cluster also lists the groups that this user may not describe.
    commits = {}
    for name in listed:
        with suppress(NotAuthorized):
            commits[name] = commits_of(brokers, name)
    return Groups(listed, commits, [name for name in listed if name not in commits], queues)


class Moment(NamedTuple):
    """The groups at a monotonic time, and the offsets that the source had after that."""

    time_s: float
    groups: Groups
    bounds: Mapping[MirroredPartition, Bounds]

    def is_reachable(self) -> bool:
        """False if a topic has stopped, or its source has lost records that were still to come."""
        return all(
            each.topic.is_active
            and each.skip_offset <= at.start
            and (each.bounds is None or each.bounds.end >= at.end)
            for each, at in self.bounds.items()
        )

    def waits_for(self) -> set[TopicName]:
        # Not the stable end: a transaction's offsets may be visible before its records are.
        ends = self.bounds.items()
        return {each.key.topic for each, bounds in ends if not each.has_reached(bounds.end)}


class GroupCopier:
    """Keeps the target's groups at the last moment that all partitions have reached."""

    def __init__(self, source: Brokers, target: Brokers, say: Callable[[str], object]) -> None:
        self.reached: Moment | None = None
        self.next: Moment | None = None
        self._source = source
        self._target = target
        self._say = say
        self._read_s = 0.0
        self._waiting_s = 0.0  # Since when no further moment was reached.
        self._groups: Groups | ClientError = Groups({}, {}, ())
        self._refreshed_s = -math.inf

    def read(self) -> None:
        """Read the source's groups. Call this before its topics and their ends are read."""
        self._read_s = time.monotonic()
        try:
            with asking("source"):
                self._groups = read_groups(self._source, with_queues=True)
        except ClientError as error:
            self._groups = error  # `copy` raises it, so that it does not hold up the records.

    def copy(
        self, topics: Sequence[MirroredTopic], stopped: Collection[TopicName]
    ) -> list[str | Problem]:
        """Commit what may be committed now, and return the warnings. Raises ClientError.

        `topics` are being copied, and `stopped` should be, too.
        """
        if isinstance(self._groups, ClientError):
            raise self._groups
        groups = self._groups
        partitions = [partition for topic in topics for partition in topic.partitions]
        warnings: list[str | Problem] = []
        if late := ", ".join(sorted(self._advance(groups, partitions, stopped))):
            warnings.append(
                not_copied(f"the offsets of all groups are held back by the copy of {late}")
            )
        with asking("source"):
            warnings += groups.doubts(self._source, {each.key for each in partitions})
        # The start of a new topic is not known until the mirror has skipped to it.
        ends = ends_of([topic for topic in topics if topic.stored_ms is not None])
        moment = self.reached or Moment(0, groups, {})
        # Leave out a topic that was created again since.
        kept = {each.key for each in partitions if each in moment.bounds}
        warnings += self._commit_all(moment.groups.within(kept), groups.within(ends), ends)
        queues = moment.groups.queues.within(kept)
        failures = copy_queues(
            self._source,
            self._target,
            ends,
            at_moment=queues,
            newest=groups.queues,
            consumers=groups.within(ends),
        )
        for text, error in failures.items():
            # An operator may withhold these rights on purpose, so this is no lasting warning.
            if isinstance(error, NotAuthorized):
                self._say(text)
            else:
                warnings.append(not_copied(text))
        return warnings

    def _advance(
        self, groups: Groups, partitions: list[MirroredPartition], stopped: Collection[TopicName]
    ) -> Collection[TopicName]:
        """Move on to the newest moment that is reached. Return the topics that hold it back."""
        if self.next is not None and not self.next.is_reachable():
            self.next = None
        bounds = {each: each.bounds for each in partitions if each.bounds is not None}
        unknown = {*stopped, *(each.key.topic for each in partitions if each not in bounds)}
        newest = None if unknown else Moment(self._read_s, groups, bounds)
        self._waiting_s = self._waiting_s or self._read_s
        # Keep `next` until it is reached: a lagging mirror would never reach the newest moment.
        for moment in filter(None, (self.next, newest)):
            if not moment.waits_for():
                self.reached = moment
                self.next = None
                self._waiting_s = self._read_s
            elif self.next is None:
                self.next = moment
        if self.next is not None and self._read_s - self._waiting_s > LATE_S:
            return unknown | self.next.waits_for()
        return unknown

    def _commit_all(
        self, at_moment: Mapping[GroupId, Commits], newest: Mapping[GroupId, Commits], ends: Ends
    ) -> Iterator[Problem]:
        """Commit the groups that differ on the target, and yield those that can't be."""
        with asking("target"):
            present = read_groups(self._target, newest)
        is_refresh = time.monotonic() - self._refreshed_s > REFRESH_S
        for name, commits in newest.items():
            if present.has_members(name):
                yield not_copied(f"the group {name} has members on the target, and is not copied")
                continue
            copies = present.commits.get(name, {})
            try:
                wanted = self._wanted(at_moment.get(name, {}), commits, copies, ends)
                if is_refresh or any(copies.get(ends[key][0]) != wanted[key] for key in wanted):
                    copy_group(self._source, self._target, name, wanted, ends, present)
            except ClientError as error:
                yield not_copied(f"the group {name} is not copied: {error}")
        if is_refresh and newest:
            self._refreshed_s = time.monotonic()

    def _wanted(self, at_moment: Commits, newest: Commits, copies: Commits, ends: Ends) -> Commits:
        """Return the commits of the moment, or the newest ones after a reset on the source."""
        # Until the group is in a moment, it keeps the copies of an earlier mirror.
        known = {key: at_moment.get(key) or copies.get(ends[key][0]) for key in newest}
        # Without any offset, most consumers would jump to the end after a failover.
        unknown = [ends[key][0] for key, commit in known.items() if commit is None]
        starts = known_offsets(self._target, unknown, EARLIEST) if unknown else {}
        wanted = {}
        for key, commit in known.items():
            target_key, end_offset = ends[key]
            safe = commit or Commit(starts.get(target_key, 0), "")
            offset, metadata, _ = min(safe, newest[key], key=lambda each: each.offset)
            if holdup := Holdup.parse(metadata):
                # Where the group has once run, only the mark shows a copy.
                metadata = MIRROR_MARK
                if holdup.due_ms and offset <= end_offset:  # The record must not run early.
                    metadata += f" {holdup._replace(presence=Presence.LEFT)}"
            wanted[key] = Commit(min(offset, end_offset), metadata or MIRROR_MARK)
        return wanted


def ends_of(topics: Sequence[MirroredTopic]) -> Ends:
    """Return the target's end of each partition that is known to be a prefix of its source."""
    return {
        partition.key: (TopicPartition(topic.target_name, partition.key.partition), offset)
        for topic in topics
        for partition in topic.partitions
        if (offset := partition.offset) is not None and partition.has_reached(offset)
    }


def copy_group(
    source: Brokers, target: Brokers, name: GroupId, wanted: Commits, ends: Ends, groups: Groups
) -> None:
    """Commit the source's offsets `wanted` on the target, which has `groups`.

    Raises ClientError.
    """
    present = commits_of(target, name)
    changed = {}
    newest: Commits | None = None
    for key, commit in wanted.items():
        target_key, end_offset = ends[key]
        offset = min(commit.offset, end_offset)
        old = present.get(target_key, NO_COMMIT)
        if offset <= old.offset and not is_copy(old, groups.listed.get(name)):
            continue
        if offset < old.offset <= end_offset:
            # Only a reset moves a copy back. A promotion or another mirror may have a later moment.
            newest = newest or commits_of(source, name)
            if newest.get(key, old).offset >= old.offset:
                continue
        changed[target_key] = Commit(offset, commit.metadata)
    _commit(target, name, changed)


def forget_deleted(source: Brokers, target: Brokers, ends: Ends) -> Iterator[str]:
    """Remove the copied offsets that the source no longer has. Raises ClientError.

    A group that has committed in these partitions on the target keeps its offsets. One that has
    moved there may not have committed yet, so the yielded notes say what was removed.
    """
    origins = {target_key: key for key, (target_key, _) in ends.items()}
    groups = read_groups(target)
    for name, copied in groups.within(origins).items():
        is_own = not all(is_copy(commit, groups.listed[name]) for commit in copied.values())
        if is_own or groups.has_members(name):
            continue
        try:
            kept = commits_of(source, name)
        except NotAuthorized:
            yield f"the group {name} keeps earlier offsets: the source hides it from this user"
            continue
        deleted = sorted(key for key in copied if origins[key] not in kept)
        places = ", ".join(f"{key} at {copied[key].offset}" for key in deleted)
        # Without the mark, a copy looks like the commit of a reader that assigns its partitions.
        is_copied = bool(kept) or any(each.has_mirror_mark for each in copied.values())
        if not is_copied:
            yield (
                f"the group {name} is not on the source, and keeps {places}. "
                "Delete it if it is the copy of a deleted group"
            )
        elif deleted:
            # Unlike OffsetDelete, this commit needs no further right.
            _commit(target, name, dict.fromkeys(deleted, NO_COMMIT))
            yield (
                f"the group {name} has lost offsets that the source no longer has: {places}. "
                "Set them again if it has moved to the target"
            )


def remove_marks(target: Brokers, partitions: Collection[TopicPartition]) -> list[GroupId]:
    """Remove the mark from the copied offsets, and return all groups. Raises ClientError."""
    groups = read_groups(target)
    found = groups.within(partitions)
    for name, commits in found.items():
        unmarked = {
            key: Commit(each.offset, each.unmarked_metadata)
            for key, each in commits.items()
            if each.has_mirror_mark
        }
        if not groups.has_members(name):
            _commit(target, name, unmarked)
    return list(found)


def _commit(target: Brokers, name: GroupId, commits: Commits) -> None:
    if not commits:
        return
    offsets = {key: commit.offset for key, commit in commits.items()}
    metadata = {key: commit.metadata for key, commit in commits.items()}
    for key, error in commit_offsets(target, name, offsets, metadata).items():
        if error is not None:
            raise ClientError(f"group {name}: {key}: {error}")
