"""`Admin`'s methods about groups of all types: classic, consumer, share and streams groups."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from fnmatch import fnmatchcase
from os import PathLike
from typing import Any, Final, Literal

from raftlog.base.codes import Code
from raftlog.base.ids import WORKER_MARK, TopicPartition
from raftlog.base.text.display import counted
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    NotFound,
    Refused,
    errors_about,
)

from .arguments import (
    Names,
    OnError,
    Partitions,
    choices_of,
    names_of,
    one_name,
    partition_of,
    successes,
    timestamp_of,
    whole_number,
)
from .connected import Connected
from .group_lag import summaries_with_lag, with_partitions, with_share_partitions
from .group_results import GroupDescription, GroupSummary, Member, OffsetChange, OffsetChanges
from .job_groups import job_kind, refuse_job_group
from .offset_files import read_offsets
from .queries import groups as queries
from .queries.groups import GROUPS_PER_REQUEST_MAX, SHARE, WITHOUT_MEMBERS, Commit
from .queries.names import kafka_names
from .queries.offsets import OFFSET_MAX, OffsetChoice, choose_offsets
from .queries.partitions import Choice, find_partitions, grouped, partitions_text
from .queries.rights import among_visible
from .queries.shares import alter_share_offsets, delete_share_offsets, share_offsets
from .replays import replay_warning
from .retry_topics import is_later_topic, retry_prefix

STATES: Final = (
    "PreparingRebalance",
    "CompletingRebalance",
    "NotReady",
    "Assigning",
    "Reconciling",
    "Stable",
    "Empty",
    "Dead",
)
TYPES: Final = ("Classic", "Consumer", "Share", "Streams")
ENDS: Final = {"earliest": 0, "latest": OFFSET_MAX}
HEALTHY_WORKER: Final = f"{WORKER_MARK} 0 "  # The metadata of an ordered worker without failures.

type Commits = Mapping[TopicPartition, Commit]
type Saved = Mapping[TopicPartition, int | None]


class NoOffsets(NotFound):
    """The group has no offsets that the call could change."""


class GroupAdmin(Connected):
    """Groups, their members and their offsets."""

    def list_groups(
        self, *, states: Names | None = None, types: Names | None = None, with_lag: bool = True
    ) -> list[GroupSummary]:
        """Return the groups, sorted by name.

        Args:
            states: Return only the groups in these states, such as `"stable"`.
            types: Return only the groups of these types, such as `"share"`.
            with_lag: If False, leave out the lag. That saves most of the requests.
        """
        wanted_states = (
            None if states is None else kafka_names(names_of(states, "state"), STATES, "the state")
        )
        wanted_types = (
            None if types is None else kafka_names(names_of(types, "type"), TYPES, "the type")
        )
        # In the request, an empty filter would mean all groups.
        if [] in (wanted_states, wanted_types):
            return []
        groups = queries.list_groups(
            self._brokers, states=wanted_states or (), types=wanted_types or ()
        )
        return summaries_with_lag(self._brokers, groups) if with_lag else groups

    def describe_group(self, group: str) -> GroupDescription:
        """Return a group with its members, and its offset and lag in each partition.

        Args:
            group: The id of the group.

        Raises:
            NotFound: The group does not exist.
        """
        return self.describe_groups(one_name(group, "group"))[group]

    def describe_groups(
        self, groups: Names, *, on_error: OnError[str] | None = None
    ) -> dict[str, GroupDescription]:
        """Describe many groups with few requests.

        Args:
            groups: The ids of the groups.
            on_error: Called with the id of each group that can't be described, and its error.
                Without it, the first error is raised after all have been tried.

        Raises:
            NotFound: A group does not exist.
        """
        names = names_of(groups, "group")
        found: dict[str, GroupDescription | ClientError] = {}
        for first in range(0, len(names), GROUPS_PER_REQUEST_MAX):
            found |= self._describe_groups(names[first : first + GROUPS_PER_REQUEST_MAX])
        return successes(found, on_error, subject="group {}")

    def delete_group(self, group: str) -> None:
        """Delete a group and its offsets.

        Args:
            group: The id of the group.

        Raises:
            NotFound: The group does not exist.
            Refused: The group has members, topics of delayed jobs, or a running query's position.
        """
        with errors_about(f"group {group}"):
            self._delete_group(one_name(group, "group"))

    def _delete_group(self, group: str) -> None:
        """Overridden in pipelines/job_state/group_deletion.py, to guard jobs and queues."""
        queries.delete_group(self._brokers, group)

    def remove_members(
        self,
        group: str,
        *,
        member_ids: Names = (),
        instance_ids: Names = (),
        all_members: bool = False,
        dry_run: bool = False,
        on_error: OnError[Member] | None = None,
    ) -> list[Member]:
        """Remove members from a group, and return them.

        A member that is still running joins again by itself.

        Args:
            group: The id of the group.
            member_ids: Remove the members with these ids.
            instance_ids: Remove the members with these values of `group.instance.id`.
            all_members: Remove all members.
            dry_run: Only return the members, and remove none.
            on_error: Called with each member that can't be removed, and its error. Without it, the
                first error is raised after all have been tried.

        Raises:
            InvalidArgument: Both `all_members` and ids are given, or neither.
            NotFound: The group or a member does not exist.
        """
        ids = names_of(member_ids, "member id")
        instances = names_of(instance_ids, "instance id")
        if bool(all_members) == bool(ids or instances):
            raise InvalidArgument("give either all_members=True, or member_ids and instance_ids")
        found = queries.describe_group(self._brokers, one_name(group, "group"))
        if found is None:
            raise _no_such_group(group)
        chosen = [
            member
            for member in found.members
            if all_members or member.instance_id in instances or member.member_id in ids
        ]
        missing = [
            each for each in instances if all(member.instance_id != each for member in chosen)
        ]
        missing += [each for each in ids if all(member.member_id != each for member in chosen)]
        if missing:
            raise NotFound(Code.UNKNOWN_MEMBER_ID, f"group {group} has no member {missing[0]!r}")
        if dry_run or not chosen:
            return chosen
        outcomes = queries.remove_members(self._brokers, found, chosen)
        return list(successes(outcomes, on_error, subject="member {.member_id}"))

    def reset_offsets(
        self,
        group: str,
        *,
        to: Literal["earliest", "latest", "current"]
        | int
        | Mapping[TopicPartition, int | None]
        | Mapping[tuple[str, int], int | None]
        | None = None,
        to_time: datetime | timedelta | str | int | None = None,
        shift_by: int | None = None,
        from_file: str | PathLike[str] | None = None,
        partitions: Partitions | None = None,
        force: bool = False,
        dry_run: bool = False,
        on_error: OnError[TopicPartition] | None = None,
    ) -> OffsetChanges:
        """Move the offsets of a group that has no members.

        Give exactly one of `to`, `to_time`, `shift_by` and `from_file`. The new offset always lies
        between the partition's start and end. If a partition fails, others may have been changed.

        If a queue's delayed jobs may run twice, the call is refused without `force`. A dry run
        only returns the reason, as `replay_warning`.

        Args:
            group: The id of the group.
            to: `"earliest"`, `"latest"`, an offset, or a saved offset for each partition, such as
                `{("orders", 0): 1200}`. `"current"` is the committed offset, or else the end.
            to_time: Move to the first record at or after this time, such as `"-1h"`.
            shift_by: Add this to the committed offset. A partition without one is left alone.
            from_file: A file with saved offsets: what `raftlog groups describe --json` prints, or
                the CSV of `kafka-consumer-groups --reset-offsets --export`.
            partitions: A topic, a pattern, a partition or a list of them, such as `"orders:0,2-4"`
                or `("orders", 0)`. With it, the group may be new. The default is all partitions
                with a committed offset, or with a saved one, but the retry topics of workers only
                move forward.
            force: Move the offsets even if delayed jobs may run twice.
            dry_run: Only return the changes, and commit nothing.
            on_error: Called with each partition that fails, and its error. Without it, the first
                error is raised.

        Raises:
            NotFound: A partition does not exist. Without `partitions`, also if the group does not
                exist or has no committed offsets. Also if all partitions would be left alone.
            Refused: The group has members. A dry run returns this as a `warning` instead.
                The group of a sink or a query is refused in a dry run, too.
            ClientError: Delayed jobs may run twice, and `force` is False.
        """
        if sum(value is not None for value in (to, to_time, shift_by, from_file)) != 1:
            raise InvalidArgument("give exactly one of to, to_time, shift_by and from_file")
        if from_file is not None:
            if not isinstance(from_file, str | PathLike):
                raise InvalidArgument(f"from_file must be a path, not {from_file!r}")
            to = read_offsets(from_file, one_name(group, "group"))
        saved = _saved_offsets(to) if isinstance(to, Mapping) else None
        # A saved offset replaces the committed one, and is then limited like it.
        choice = _offset_choice("current" if isinstance(to, Mapping) else to, to_time, shift_by)
        choices = None if partitions is None else _some_choices(partitions)
        found, old, commits = group_with_offsets(self._brokers, group)
        refuse_job_group(self._brokers, group, commits.values())
        committed = {key: offset for key, offset in old.items() if offset is not None}
        obstacle = _has_members(found)
        if obstacle is not None and not dry_run:
            raise obstacle
        if choices is None and saved is None and not committed:
            if found is None:
                raise _no_such_group(group)
            raise NoOffsets(
                Code.UNKNOWN_TOPIC_OR_PARTITION,
                f"group {group} has no committed offsets{among_visible(self._brokers, 'topics')}: "
                "give the partitions",
            )

        keys = self._partitions_to_reset(group, choices, committed, saved)
        origins = committed
        if saved is not None:
            origins = {key: offset for key, offset in saved.items() if offset is not None}
        skipped: tuple[TopicPartition, ...] = ()
        if saved is not None or shift_by is not None:
            skipped = tuple(key for key in keys if key not in origins)
            keys = [key for key in keys if key in origins]
            if skipped and not keys:
                raise _nothing_to_reset(group, skipped, is_saved=saved is not None)
        new = successes(choose_offsets(self._brokers, keys, choice, committed=origins), on_error)
        if choices is None and (queries.is_ordered(commits) or (found and found.type == SHARE)):
            # Retry topics have copies of jobs, which a replay would run a second time.
            new = {
                key: offset
                for key, offset in new.items()
                if offset >= committed.get(key, 0) or not key.topic.startswith(retry_prefix(group))
            }
        planned = [OffsetChange(key, old.get(key), offset) for key, offset in new.items()]
        is_queue = found is not None and found.type == SHARE
        repeats = replay_warning(self._brokers, group, planned) if is_queue else None
        if repeats and not (dry_run or force):
            raise ClientError(f"nothing was reset. {repeats} To reset now, pass force=True")
        done = new if dry_run else self._commit_offsets(group, found, commits, new, on_error)
        changes = tuple(each for each in planned if each.partition in done)
        return OffsetChanges(
            None if found is None else found.type,
            changes,
            None if obstacle is None else str(obstacle),
            repeats,
            skipped,
            limited=tuple(key for key in done if saved is not None and saved[key] != new[key]),
        )

    def _partitions_to_reset(
        self,
        group: str,
        choices: Sequence[Choice] | None,
        committed: Mapping[TopicPartition, int],
        saved: Saved | None,
    ) -> list[TopicPartition]:
        if choices is None:
            return sorted(committed if saved is None else saved)
        keys = find_partitions(self._brokers, choices)
        # A pattern must not drop the delayed jobs, or run each of their copies.
        named = {choice.topic for choice in choices}
        return [key for key in keys if key.topic in named or not is_later_topic(group, key.topic)]

    def alter_offsets(
        self,
        group: str,
        *,
        offsets: Mapping[TopicPartition, int] | Mapping[tuple[str, int], int],
        on_error: OnError[TopicPartition] | None = None,
    ) -> OffsetChanges:
        """Commit exactly these offsets for a group that has no members, or is new.

        If a partition fails, others may have been changed.

        Args:
            group: The id of the group.
            offsets: The new offset of each partition, such as `{("orders", 0): 1200}`.
            on_error: Called with each partition that fails, and its error. Without it, the first
                error is raised after all have been tried.

        Raises:
            Refused: The group has members or belongs to a job, or a partition is rejected.
        """
        if not isinstance(offsets, Mapping):
            raise InvalidArgument(
                f"offsets must be a mapping such as {{('orders', 0): 1200}}, not {offsets!r}"
            )
        new = {
            partition_of(key): _as_offset(offset, f"the offset of {key}")
            for key, offset in offsets.items()
        }
        found, old, commits = group_with_offsets(self._brokers, group)
        refuse_job_group(self._brokers, group, commits.values())
        if (obstacle := _has_members(found)) is not None:
            raise obstacle
        done = self._commit_offsets(group, found, commits, new, on_error)
        return OffsetChanges(
            None if found is None else found.type,
            tuple(OffsetChange(key, old.get(key), new[key]) for key in sorted(done)),
        )

    def delete_offsets(
        self,
        group: str,
        *,
        partitions: Partitions,
        dry_run: bool = False,
        on_error: OnError[TopicPartition] | None = None,
    ) -> OffsetChanges:
        """Delete the offsets of a group in some partitions.

        If a partition fails, others may have been changed.

        Args:
            group: The id of the group.
            partitions: As for `reset_offsets`, but the topics may have been deleted.
            dry_run: Only return the changes, and delete nothing.
            on_error: Called with each partition that fails, and its error. Without it, the first
                error is raised after all have been tried.

        Raises:
            InvalidArgument: Single partitions are given for a share group. Its offsets can only be
                deleted for whole topics.
            NotFound: The group has no offsets in these partitions.
            Refused: A member is subscribed to one of the topics, or a share group has members.
                The position of a query is refused, too.
        """
        choices = _some_choices(partitions)
        found, old, commits = group_with_offsets(self._brokers, group)
        kind = None if found is None else found.type
        # Without its position there, a queue would run its finished delayed jobs again.
        keys = [key for key in _chosen(old, choices) if not is_later_topic(group, key.topic)]
        if not keys:
            code = (
                Code.GROUP_ID_NOT_FOUND
                if found is None and not old
                else Code.UNKNOWN_TOPIC_OR_PARTITION
            )
            offsets = "offsets" if kind == SHARE else "committed offsets"
            visible = among_visible(self._brokers, "topics")
            raise NoOffsets(code, f"group {group} has no {offsets} for these topics{visible}")
        if kind == SHARE and any(choice.partitions is not None for choice in choices):
            raise InvalidArgument("a share group's offsets can only be deleted for whole topics")
        deleted = [commits[key] for key in keys if key in commits]
        if job_kind(deleted) == "sql":  # A sink commits its offsets again.
            refuse_job_group(self._brokers, group, deleted)
        errors: Mapping[TopicPartition, ClientError | None] = {}
        if not dry_run:
            delete = delete_share_offsets if kind == SHARE else queries.delete_offsets
            errors = delete(self._brokers, group, keys)
        done = successes({key: errors.get(key) for key in keys}, on_error)
        return OffsetChanges(kind, tuple(OffsetChange(key, old[key], None) for key in done))

    def _describe_groups(self, names: Sequence[str]) -> dict[str, GroupDescription | ClientError]:
        try:
            groups = queries.describe_groups(self._brokers, names)
            shared = with_share_partitions(
                self._brokers, [group for group in groups.values() if group.type == SHARE]
            )
            committed = queries.commits_by_name(
                self._brokers, [name for name in names if name not in shared]
            )
        except Refused as error:
            if len(names) == 1:
                return {names[0]: error}
            # One group may have caused the error, so describe each group separately.
            return {name: self._describe_groups([name])[name] for name in names}

        # An old broker may know only the offsets of a group. Such a group counts as empty.
        others = [
            groups.get(name) or GroupDescription(name, "empty")
            for name, offsets in committed.items()
            if name in groups or offsets
        ]
        found = shared | with_partitions(self._brokers, others, committed)
        return {name: found.get(name) or _no_such_group(name) for name in names}

    def _commit_offsets(
        self,
        name: str,
        group: GroupDescription | None,
        old: Commits,
        offsets: Mapping[TopicPartition, int],
        on_error: OnError[TopicPartition] | None,
    ) -> Mapping[TopicPartition, None]:
        if not offsets:
            return {}
        if group is not None and group.type == SHARE:
            return successes(alter_share_offsets(self._brokers, name, offsets), on_error)
        # The mark stays, so that a second reset also spares the retry topics.
        mark = HEALTHY_WORKER if queries.is_ordered(old) else ""
        return successes(queries.commit_offsets(self._brokers, name, offsets, mark), on_error)


def group_with_offsets(
    brokers: Brokers, name: str
) -> tuple[GroupDescription | None, Mapping[TopicPartition, int | None], Commits]:
    """Return the group, or None if it does not exist, its offsets, and their commits.

    An offset is None where a share group has not begun to read.
    """
    found = queries.describe_group(brokers, one_name(name, "group"))
    if found is not None and found.type == SHARE:
        shared = share_offsets(brokers, [name])[name]
        return found, {key: offset.start for key, offset in shared.items()}, {}
    commits = queries.commits_of(brokers, name)
    return found, {key: commit.offset for key, commit in commits.items()}, commits


def _no_such_group(name: str) -> Refused:
    return Refused(Code.GROUP_ID_NOT_FOUND, f"group {name}: no such group")


def _has_members(group: GroupDescription | None) -> Refused | None:
    """Return an error if the group has members, because they would overwrite new offsets."""
    if group is None or group.state in WITHOUT_MEMBERS:
        return None
    removal = shell_command(
        "raftlog", "groups", "remove-members", *with_options([group.name], "--all")
    )
    return Refused(
        Code.NON_EMPTY_GROUP,
        (
            f"group {group.name} is {group.state} and has "
            f"{counted(len(group.members), 'member')}: stop its members first. A member that has "
            "crashed stays until its session times out, by default after 45 s. To remove it now, "
            f"run `{removal}`"
        ),
    )


def _offset_choice(
    to: str | int | None, to_time: datetime | timedelta | str | int | None, shift_by: int | None
) -> OffsetChoice:
    if to_time is not None:
        return OffsetChoice(time_ms=timestamp_of(to_time, "to_time"))
    if shift_by is not None:
        return OffsetChoice(shift_by=_as_integer(shift_by, "shift_by"))
    if not isinstance(to, str):
        return OffsetChoice(to_offset=whole_number(to, "to", minimum=0))
    if to == "current":
        return OffsetChoice(shift_by=0)
    if to not in ENDS:
        raise InvalidArgument(
            f"to must be 'earliest', 'latest', 'current' or an offset, not {to!r}; "
            "give a time as to_time"
        )
    return OffsetChoice(to_offset=ENDS[to])


def _saved_offsets(offsets: Mapping[Any, int | None]) -> Saved:
    if not offsets:
        raise InvalidArgument("to is empty")
    return {
        partition_of(key): None if offset is None else _as_offset(offset, f"the offset of {key}")
        for key, offset in offsets.items()
    }


def _nothing_to_reset(group: str, keys: Sequence[TopicPartition], *, is_saved: bool) -> NotFound:
    problem = "no offset is saved" if is_saved else f"group {group} has no offset to shift"
    return NotFound(
        Code.UNKNOWN_TOPIC_OR_PARTITION,
        f"{problem} in {partitions_text(keys)}; reset to the start, the end, an offset or a time",
    )


def _as_integer(value: object, what: str) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise InvalidArgument(f"{what} must be a whole number, not {value!r}")
    return value


def _as_offset(value: object, what: str) -> int:
    offset = whole_number(value, what, minimum=0)
    if offset > OFFSET_MAX:
        raise InvalidArgument(f"{what} must be at most {OFFSET_MAX}, not {offset}")
    return offset


def _some_choices(partitions: Partitions) -> list[Choice]:
    """Parse the partitions. An empty list is refused, so that it never means all partitions."""
    choices = choices_of(partitions)
    if not choices:
        raise InvalidArgument("partitions is empty")
    return choices


def _chosen(keys: Collection[TopicPartition], choices: Iterable[Choice]) -> list[TopicPartition]:
    """Return the partitions among `keys` that are chosen, sorted."""
    by_topic = grouped(list(keys))
    found: set[TopicPartition] = set()
    for pattern, numbers in choices:
        if pattern in by_topic:
            topics = [pattern]
        else:
            topics = [topic for topic in by_topic if fnmatchcase(topic, pattern)]
        for topic in topics:
            found.update(
                TopicPartition(topic, number)
                for number in (by_topic[topic] if numbers is None else numbers)
            )
    return sorted(found.intersection(keys))
