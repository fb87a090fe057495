"""Copies share groups: their settings, their finished jobs, and the attempts of the others.

A queue belongs to the same moment as the consumer groups: see groups.py. The position in its dead
letters is a share group, too. Apache Kafka and earlier releases tell and take only the first
unfinished job, so later jobs may run again there. No unfinished job is ever skipped.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from raftlog.base.ids import GroupId, Offset, TopicPartition
from raftlog.base.text.display import counted
from raftlog.clients.admin.queries.configs import (
    DELETE,
    GROUP,
    SET,
    SOURCES,
    Change,
    Resource,
    alter_configs,
    describe_several,
)
from raftlog.clients.admin.queries.groups import (
    SHARE,
    Commit,
    commits_of,
    describe_group,
    list_groups,
)
from raftlog.clients.admin.queries.offsets import EARLIEST, LATEST, known_offsets
from raftlog.clients.admin.queries.shares import ShareOffset, set_share_offsets, share_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.clients.records.dead_letters.names import POSITION_GROUP_SUFFIX
from raftlog.node.core.coordinators.share.batches import StateBatch, below, combined
from raftlog.pipelines.job_state.owners import has_ordered_workers

from .source import or_raise
from .topics import Ends

SETTINGS_RIGHTS: Final = (
    "that needs DescribeConfigs on the group in both clusters, and AlterConfigs on the target"
)

type Positions = Mapping[TopicPartition, ShareOffset]


class Queues(NamedTuple):
    """The share groups of a cluster. The positions of those with an error may be incomplete."""

    positions: Mapping[GroupId, Positions] = {}
    errors: Mapping[GroupId, ClientError] = {}

    def within(self, partitions: Collection[TopicPartition]) -> dict[GroupId, Positions]:
        """Return the positions in these partitions, of the groups that have begun to read any."""
        found = {
            name: {
                key: at for key, at in each.items() if key in partitions and at.start is not None
            }
            for name, each in self.positions.items()
        }
        return {name: positions for name, positions in found.items() if positions}


def read_queues(brokers: Brokers, names: Sequence[GroupId] | None = None) -> Queues:
    """Return these share groups, or all. One that fails hides no other. Raises ClientError."""
    if names is None:
        names = [group.name for group in list_groups(brokers) if group.type == SHARE]
    errors: dict[GroupId, ClientError] = {}
    read = partial(share_offsets, brokers, with_batches=True, with_waiting=True, errors=errors)
    try:
        found = read(names) if names else {}
    except NotAuthorized:
        found = {}
        for name in names:
            try:
                found |= read([name])
            except NotAuthorized as error:
                errors[name] = error
    return Queues({name: _past_finished(brokers, name, at) for name, at in found.items()}, errors)


def _past_finished(brokers: Brokers, name: GroupId, positions: Positions) -> Positions:
    """Move the start of a partition without lag to its end. Kafka's can be a finished job."""
    done = [key for key, at in positions.items() if at.lag == 0 and at.batches is None]
    ends = known_offsets(brokers, done, LATEST) if done else {}
    if all(positions[key].start == end for key, end in ends.items()):
        return positions
    # Only a lag from after these ends proves that no job has arrived before them.
    again = share_offsets(brokers, [name], with_waiting=True)[name]
    moved = {key: ShareOffset(ends[key], 0) for key in ends if key in again and again[key].lag == 0}
    return {**positions, **moved}


class Progress(NamedTuple):
    """The first unfinished job of a partition, and the later ones that were delivered."""

    start: Offset
    batches: Sequence[StateBatch] = ()

    @classmethod
    def of(cls, position: ShareOffset, end_offset: Offset) -> Progress:
        batches = below(position.batches or (), end_offset)
        return cls(min(position.start or 0, end_offset), tuple(batches))

    def includes(self, other: Progress) -> bool:
        """True if workers can get from `other` to this state, without a reset."""
        both = combined([*self.batches, *other.batches], start_offset=self.start)
        return self.start >= other.start and both == list(self.batches)


def copy_queues(
    source: Brokers,
    target: Brokers,
    ends: Ends,
    *,
    at_moment: Mapping[GroupId, Positions],
    newest: Queues,
    consumers: Mapping[GroupId, Mapping[TopicPartition, Commit]],
) -> dict[str, ClientError]:
    """Give the target's queues the positions of the moment, and the source's settings.

    Those `consumers` that have ordered workers get their settings too, for their dead letters.
    Return a sentence about each failure, with its error. Raises ClientError.
    """
    wanted = newest.within(ends)
    present = read_queues(target, list(wanted))
    errors = {**newest.errors, **present.errors}
    mirrored = dict(ends.values())
    is_shared = {}
    for name in sorted(wanted.keys() - present.errors.keys()):
        copies = present.positions[name]
        try:
            changes = _changes(target, at_moment.get(name, {}), wanted[name], copies, ends)
            _store(source, target, name, changes, ends)
        except ClientError as error:
            errors[name] = error
        if name not in errors and not name.endswith(POSITION_GROUP_SUFFIX):
            is_shared[name] = not copies.keys() <= mirrored.keys()
    for name, commits in consumers.items():
        if has_ordered_workers(commits.values()):
            with suppress(NotAuthorized):  # The copy of its offsets reports that.
                is_shared[name] = not commits_of(target, name).keys() <= mirrored.keys()
    failed = {f"the share group {name} is not copied: {why}": why for name, why in errors.items()}
    return failed | dict(_copy_settings(source, target, is_shared))


class _Change(NamedTuple):
    old: Progress | None
    new: Progress


def _changes(
    target: Brokers, at_moment: Positions, newest: Positions, copies: Positions, ends: Ends
) -> dict[TopicPartition, _Change]:
    """Return the partitions of the source whose copies differ from the moment."""
    changes = {}
    for key, position in newest.items():
        target_key, end_offset = ends[key]
        copy = copies.get(target_key)
        old = None if copy is None or copy.start is None else Progress.of(copy, end_offset)
        # Until the queue is in a moment, it keeps the copy of an earlier mirror.
        new = Progress.of(at_moment[key], end_offset) if key in at_moment else old
        # Without any start, most share consumers would jump to the end after a failover.
        new = new or Progress(known_offsets(target, [target_key], EARLIEST).get(target_key, 0))
        latest = Progress.of(position, end_offset)
        is_reset = not latest.includes(new)
        if is_reset or (copy is not None and copy.batches is None):
            new = Progress(min(new.start, latest.start))
        if new != old:
            changes[key] = _Change(old, new)
    return changes


def _store(
    source: Brokers,
    target: Brokers,
    name: GroupId,
    changes: Mapping[TopicPartition, _Change],
    ends: Ends,
) -> None:
    """Store the changes. Only a reset on the source moves a copy back. Raises ClientError."""
    ahead = {
        key: old
        for key, (old, new) in changes.items()
        if old is not None and new.start <= old.start and not new.includes(old)
    }
    if ahead and not _has_had_workers(target, name):
        # A promotion or another mirror may have a later moment.
        now = read_queues(source, [name]).within(ahead).get(name, {})
        ahead = {
            key: old
            for key, old in ahead.items()
            if key not in now or Progress.of(now[key], ends[key][1]).includes(old)
        }
    if stored := {ends[key][0]: new for key, (_, new) in changes.items() if key not in ahead}:
        starts = {key: each.start for key, each in stored.items()}
        set_share_offsets(target, name, starts, {key: each.batches for key, each in stored.items()})


def _has_had_workers(target: Brokers, name: GroupId) -> bool:
    group = describe_group(target, name)
    return group is not None and (group.assignment_epoch or 0) > 0


def _copy_settings(
    source: Brokers, target: Brokers, is_shared: Mapping[GroupId, bool]
) -> Iterator[tuple[str, ClientError]]:
    """Yield the failures. A group that also reads other topics keeps the settings that it has."""
    wanted = _settings(source, is_shared)
    present = _settings(target, is_shared)
    for name in is_shared:
        resource = Resource(GROUP, name)
        try:
            old = or_raise(present[name])
            new = or_raise(wanted[name]) | (old if is_shared[name] else {})
            changes = [
                Change(key, SET if key in new else DELETE, new.get(key))
                for key in sorted(old | new)
                if old.get(key) != new.get(key)
            ]
            if changes and alter_configs(target, {resource: changes})[resource]:
                # A value that the target's brokers do not allow must not keep the others back.
                errors = [alter_configs(target, {resource: [each]})[resource] for each in changes]
                or_raise(next(filter(None, errors), None))
        except ClientError as error:
            why = SETTINGS_RIGHTS if isinstance(error, NotAuthorized) else error
            yield f"settings of the group {name} are not copied: {why}", error


def _settings(
    brokers: Brokers, names: Collection[GroupId]
) -> dict[GroupId, dict[str, str] | ClientError]:
    """Return the configs that each group has set itself. Raises ClientError."""
    resources = [Resource(GROUP, name) for name in names]
    found = describe_several(brokers, resources, with_synonyms=False) if names else {}
    return {
        resource.name: configs
        if isinstance(configs, ClientError)
        else {each.name: each.value for each in configs if SOURCES.get(each.config_source) == GROUP}
        for resource, configs in found.items()
    }


def queue_differences(target: Brokers, queues: Queues, ends: Ends) -> Iterator[str]:
    """Yield what workers would repeat or skip on a target with all records. Raises ClientError."""
    wanted = queues.within(ends)
    copies = read_queues(target).within(dict(ends.values()))
    for name, positions in wanted.items():
        if name not in copies:
            yield (
                f"the share group {name} has no position on the target. Set its start there, "
                "or its workers repeat or skip jobs: `raftlog docs standby-site`"
            )
            continue
        extra_counts = []
        for key, position in positions.items():
            target_key, end_offset = ends[key]
            copy = copies[name].get(target_key, ShareOffset(0, end_offset))
            # Kafka 4.1 reports no lag, so any job after the start may be finished.
            extra_counts.append((copy.lag or 0) - (position.lag or 0))
        if count := sum(each for each in extra_counts if each > 0):
            yield (
                f"the share group {name} repeats up to {counted(count, 'finished job')} on the "
                "target. Apache Kafka and earlier releases pass on only the first unfinished job"
            )
        if count := -sum(each for each in extra_counts if each < 0):
            yield (
                f"the share group {name} is {counted(count, 'job')} ahead on the target. "
                "Reset it, unless its workers have run them there"
            )
    for name in sorted(copies.keys() - wanted.keys() - queues.errors.keys()):
        yield (
            f"the share group {name} has a position only on the target, and keeps it. "
            "Delete it if it is the copy of a deleted group"
        )


def jobs_left(target: Brokers, partitions: Collection[TopicPartition]) -> Iterator[str]:
    """Yield what each queue will run after a forced promotion."""
    try:
        queues = read_queues(target).within(partitions)
    except ClientError as error:  # This must not keep a site from failing over.
        yield f"the share groups can't be read: {error}"
        return
    for name, positions in sorted(queues.items()):
        if not name.endswith(POSITION_GROUP_SUFFIX):
            count = sum(each.lag or 0 for each in positions.values())
            repeated = ", and repeats those that the source has finished" if count else ""
            yield f"the share group {name} has {counted(count, 'job')} left{repeated}"
