"""`Admin`'s methods about groups of all types: classic, consumer, share and streams groups."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from fnmatch import fnmatchcase
from typing import Final, Literal

from raftlog.client.errors import ClientError, InvalidArgument, NotFound, Refused, errors_about
from raftlog.codes import Code
from raftlog.ids import TopicPartition
from raftlog.text.display import counted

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
from .queries import groups as queries
from .queries.groups import GROUPS_PER_REQUEST_MAX, SHARE, WITHOUT_MEMBERS
from .queries.names import kafka_names
from .queries.offsets import OFFSET_MAX, OffsetChoice, choose_offsets
from .queries.partitions import Choice, find_partitions, grouped
from .queries.shares import alter_share_offsets, delete_share_offsets, share_offsets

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


class NoOffsets(NotFound):
    """The group has no offsets that the call could change."""


class GroupAdmin(Connected):
    """Groups, their members and their offsets."""

    def list_groups(
        self, *, states: Names | None = None, types: Names | None = None, with_lag: bool = True
    ) -> list[GroupSummary]:
        """Return all groups, sorted by name, or only those in some `states`, such as `stable`, and
        of some `types`, such as `share`.

        `with_lag=False` leaves out the lag, which saves most of the requests.
        """
        wanted_states = (
            None if states is None else kafka_names(names_of(states, "state"), STATES, "the state")
        )
        wanted_types = (
            None if types is None else kafka_names(names_of(types, "type"), TYPES, "the type")
        )
        if [] in (wanted_states, wanted_types):
            return []
        groups = queries.list_groups(
            self._brokers, states=wanted_states or (), types=wanted_types or ()
        )
        return summaries_with_lag(self._brokers, groups) if with_lag else groups

    def describe_group(self, group: str) -> GroupDescription:
        """Return a group with its members, and its offset and lag in each partition.

        Raises NotFound.
        """
        return self.describe_groups(one_name(group, "group"))[group]

    def describe_groups(
        self, groups: Names, *, on_error: OnError[str] | None = None
    ) -> dict[str, GroupDescription]:
        """Describe many groups with few requests.

        If a group does not exist or can't be described, its error is raised, or passed to
        `on_error` with its name.
        """
        names = names_of(groups, "group")
        found: dict[str, GroupDescription | ClientError] = {}
        for first in range(0, len(names), GROUPS_PER_REQUEST_MAX):
            found |= self._describe_groups(names[first : first + GROUPS_PER_REQUEST_MAX])
        return successes(found, on_error, subject="group {}")

    def delete_group(self, group: str) -> None:
        """Delete a group and its offsets. Raises NotFound, and Refused if the group has members."""
        with errors_about(f"group {group}"):
            queries.delete_group(self._brokers, one_name(group, "group"))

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

        Give `all_members=True`, or choose members by their ids or their `group.instance.id`. Raises
        NotFound for a missing group or member. If a member can't be removed, its error is raised,
        or passed to `on_error` with the member.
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
        return list(
            successes(
                queries.remove_members(self._brokers, found, chosen),
                on_error,
                subject="member {.member_id}",
            )
        )

    def reset_offsets(
        self,
        group: str,
        *,
        to: Literal["earliest", "latest"] | int | None = None,
        to_time: datetime | timedelta | str | int | None = None,
        shift_by: int | None = None,
        partitions: Partitions | None = None,
        dry_run: bool = False,
        on_error: OnError[TopicPartition] | None = None,
    ) -> OffsetChanges:
        """Move the offsets of a group that has no members.

        Give exactly one of `to`, `to_time` and `shift_by`.

        `to` is `"earliest"`, `"latest"` or an offset. `to_time` chooses the first record at or
        after a time, such as `"-1h"`. `shift_by` is added to the committed offset, or to the end if
        there is none. The new offset always lies between the partition's start and end.

        `partitions` is a topic, a pattern, a partition or a list of them, such as `"orders:0,2-4"`
        or `("orders", 0)`. With it, the group may be new. Without it, all partitions with a
        committed offset are reset.

        Raises NotFound, and Refused if the group has members.
        If a partition fails, its error is raised, or passed to `on_error` with the partition. Other
        partitions may have been changed.
        """
        choice = _offset_choice(to, to_time, shift_by)
        choices = None if partitions is None else _some_choices(partitions)
        found, old = self._group_with_offsets(group)
        committed = {key: offset for key, offset in old.items() if offset is not None}
        obstacle = _has_members(found)
        if obstacle is not None and not dry_run:
            raise obstacle
        if choices is None and not committed:
            if found is None:
                raise _no_such_group(group)
            raise NoOffsets(
                Code.UNKNOWN_TOPIC_OR_PARTITION,
                f"group {group} has no committed offsets: give the partitions",
            )
        keys = sorted(committed) if choices is None else find_partitions(self._brokers, choices)
        new = successes(choose_offsets(self._brokers, keys, choice, committed=committed), on_error)
        done = new if dry_run else self._commit_offsets(group, found, new, on_error)
        changes = tuple(
            OffsetChange(key, old.get(key), offset) for key, offset in new.items() if key in done
        )
        return OffsetChanges(
            None if found is None else found.type,
            changes,
            None if obstacle is None else str(obstacle),
        )

    def alter_offsets(
        self,
        group: str,
        *,
        offsets: Mapping[TopicPartition, int] | Mapping[tuple[str, int], int],
        on_error: OnError[TopicPartition] | None = None,
    ) -> OffsetChanges:
        """Commit exactly these offsets for a group that has no members, or is new.

        Raises Refused if the group has members.

        If a partition fails, its error is raised, or passed to `on_error` with the partition. Other
        partitions may have been changed.
        """
        if not isinstance(offsets, Mapping):
            raise InvalidArgument(
                f"offsets must be a mapping such as {{('orders', 0): 1200}}, not {offsets!r}"
            )
        new = {
            partition_of(key): _as_offset(offset, f"the offset of {key}")
            for key, offset in offsets.items()
        }
        found, old = self._group_with_offsets(group)
        if (obstacle := _has_members(found)) is not None:
            raise obstacle
        done = self._commit_offsets(group, found, new, on_error)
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
        """Delete the offsets of a group in some `partitions`, which are given as for
        `reset_offsets`.

        The topics need not exist any more.

        No member may be subscribed to them. A share group must have no members, and its offsets can
        only be deleted for whole topics. Raises NotFound if the group has no offsets there.
        If a partition fails, its error is raised, or passed to `on_error` with the partition. Other
        partitions may have been changed.
        """
        choices = _some_choices(partitions)
        found, old = self._group_with_offsets(group)
        kind = None if found is None else found.type
        keys = _chosen(old, choices)
        if not keys:
            code = (
                Code.GROUP_ID_NOT_FOUND
                if found is None and not old
                else Code.UNKNOWN_TOPIC_OR_PARTITION
            )
            raise NoOffsets(
                code,
                (
                    f"group {group} has no {'' if kind == SHARE else 'committed '}offsets "
                    "for these topics"
                ),
            )
        if kind == SHARE and any(choice.partitions is not None for choice in choices):
            raise InvalidArgument("a share group's offsets can only be deleted for whole topics")
        errors: Mapping[TopicPartition, ClientError | None] = {}
        if not dry_run:
            errors = (delete_share_offsets if kind == SHARE else queries.delete_offsets)(
                self._brokers, group, keys
            )
        done = successes({key: errors.get(key) for key in keys}, on_error)
        return OffsetChanges(kind, tuple(OffsetChange(key, old[key], None) for key in done))

    def _describe_groups(self, names: Sequence[str]) -> dict[str, GroupDescription | ClientError]:
        try:
            groups = queries.describe_groups(self._brokers, names)
            shared = with_share_partitions(
                self._brokers, [group for group in groups.values() if group.type == SHARE]
            )
            committed = queries.committed_by_name(
                self._brokers, [name for name in names if name not in shared]
            )
        except Refused as error:
            # One of the groups has caused it. The others can be described one by one.
            return (
                {names[0]: error}
                if len(names) == 1
                else {name: self._describe_groups([name])[name] for name in names}
            )
        others = [
            groups.get(name) or GroupDescription(name, "empty")
            for name, offsets in committed.items()
            if name in groups or offsets
        ]
        found = shared | with_partitions(self._brokers, others, committed)
        return {name: found.get(name) or _no_such_group(name) for name in names}

    def _group_with_offsets(
        self, name: str
    ) -> tuple[GroupDescription | None, Mapping[TopicPartition, int | None]]:
        """Return the group if it exists, and where it continues.

        An offset is None where a share group has not begun to read.
        """
        found = queries.describe_group(self._brokers, one_name(name, "group"))
        if found is not None and found.type == SHARE:
            return found, {
                key: offset.start
                for key, offset in share_offsets(self._brokers, [name])[name].items()
            }
        return found, queries.committed_offsets(self._brokers, name)

    def _commit_offsets(
        self,
        name: str,
        group: GroupDescription | None,
        offsets: Mapping[TopicPartition, int],
        on_error: OnError[TopicPartition] | None,
    ) -> Mapping[TopicPartition, None]:
        commit = (
            alter_share_offsets
            if group is not None and group.type == SHARE
            else queries.commit_offsets
        )
        return successes(commit(self._brokers, name, offsets), on_error) if offsets else {}


def _no_such_group(name: str) -> Refused:
    return Refused(Code.GROUP_ID_NOT_FOUND, f"group {name}: no such group")


def _has_members(group: GroupDescription | None) -> Refused | None:
    """Return the error for a group with members, which would overwrite new offsets with their own."""
    if group is None or group.state in WITHOUT_MEMBERS:
        return None
    return Refused(
        Code.NON_EMPTY_GROUP,
        (
            f"group {group.name} is {group.state} and has "
            f"{counted(len(group.members), 'member')}: stop its members first"
        ),
    )


def _offset_choice(
    to: str | int | None, to_time: datetime | timedelta | str | int | None, shift_by: int | None
) -> OffsetChoice:
    if sum(value is not None for value in (to, to_time, shift_by)) != 1:
        raise InvalidArgument("give exactly one of to, to_time and shift_by")
    if to_time is not None:
        return OffsetChoice(time_ms=timestamp_of(to_time, "to_time"))
    if shift_by is not None:
        return OffsetChoice(shift_by=_as_integer(shift_by, "shift_by"))
    if not isinstance(to, str):
        return OffsetChoice(to_offset=whole_number(to, "to", minimum=0))
    if to not in ENDS:
        raise InvalidArgument(
            f"to must be 'earliest', 'latest' or an offset, not {to!r}; give a time as to_time"
        )
    return OffsetChoice(to_offset=ENDS[to])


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
    """Return the choices.

    An empty list is refused, so that it is never taken for all partitions.
    """
    choices = choices_of(partitions)
    if not choices:
        raise InvalidArgument("partitions is empty")
    return choices


def _chosen(keys: Collection[TopicPartition], choices: Iterable[Choice]) -> list[TopicPartition]:
    """Return the partitions among `keys` that are chosen, sorted."""
    by_topic = grouped(list(keys))
    found: set[TopicPartition] = set()
    for pattern, numbers in choices:
        for topic in (
            [pattern]
            if pattern in by_topic
            else [topic for topic in by_topic if fnmatchcase(topic, pattern)]
        ):
            found.update(
                TopicPartition(topic, number)
                for number in (by_topic[topic] if numbers is None else numbers)
            )
    return sorted(found.intersection(keys))
