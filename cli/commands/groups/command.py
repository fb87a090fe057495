"""`raftlog groups`: list, describe and delete groups, and remove their members."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from raftlog.base.text.display import counted
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.group_results import (
    GroupDescription,
    GroupPartition,
    GroupSummary,
    Member,
)
from raftlog.clients.admin.groups import STATES, TYPES, GroupAdmin
from raftlog.clients.admin.lag_figures import lag_of
from raftlog.clients.admin.queries.groups import SHARE
from raftlog.clients.admin.queries.names import kafka_names
from raftlog.clients.admin.queries.partitions import grouped, partitions_text
from raftlog.clients.admin.retry_topics import topics_of_queue
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, Refused

from ...command import CommandSession, command
from ...exits import EXIT_FAILED
from ...hidden import note_hidden
from ...options import GroupArgument, GroupArguments, YesOption
from ...outcomes import Outcome, about, problem_of, report
from ...terminal.output import (
    confirm,
    offer_to_stop,
    print_error,
    print_json,
    print_list,
    print_pairs,
    print_rows,
    print_text,
)
from ...terminal.watching import watch_answers

if TYPE_CHECKING:
    from raftlog.ops.doctor.group_progress import GroupProgress, LagReason

app = typer.Typer(
    help="List, describe and delete groups, and change their offsets.", no_args_is_help=True
)

WATCH_PAUSE_S: Final = 2.0


@command(app, "list")
def list_all(
    session: CommandSession,
    state: Annotated[
        list[str] | None,
        typer.Option(
            "--state", help="Only groups in this state, such as stable or empty. Can be repeated."
        ),
    ] = None,
    kind: Annotated[
        list[str] | None,
        typer.Option(
            "--type", help="Only groups of this type, such as classic or consumer. Can be repeated."
        ),
    ] = None,
) -> None:
    """List groups with their state, their lag, and the broker that coordinates them.

    The lag is the number of records that a group has not read yet. 700+ means at least 700: the
    lag of some partitions is not known, because they have no committed offset or no leader.
    """
    states = kafka_names(state, STATES, "--state")
    types = kafka_names(kind, TYPES, "--type")
    with connect(GroupAdmin, session) as admin:
        rows = [
            summary_row(group, as_json=session.as_json)
            for group in admin.list_groups(states=states or None, types=types or None)
        ]
    print_list(
        ["group", "state", "lag", "type", "protocol", "coordinator"], rows, as_json=session.as_json
    )
    note_hidden(session, rows, "groups")


@command(app, "describe", "groups describe billing --members", "groups describe billing --watch")
def describe(
    session: CommandSession,
    names: GroupArguments,
    members: Annotated[
        bool, typer.Option("--members", "-m", help="Also show each member and its partitions.")
    ] = False,
    watch: Annotated[
        bool,
        typer.Option(
            "--watch",
            "-w",
            help=(
                "Show the groups every 2 s until Ctrl-C, "
                "with why they lag and when they will have caught up."
            ),
        ),
    ] = False,
) -> int:
    """Show the state of groups, and the committed offset, lag and member of each partition.

    A partition without a committed offset has no known lag. For a share group, the start is the
    first record that it has not finished.

    With --watch, it also says why a group lags. With --json, each group is one line.
    """
    with Brokers(session) as brokers:
        admin = connect(GroupAdmin, brokers)
        if not watch:
            return show_all(session, names, describe_all(admin, names), {}, with_members=members)
        from raftlog.ops.doctor.group_progress import GroupWatch

        watches = {name: GroupWatch() for name in names}

        def look() -> tuple[dict[str, GroupDescription | ClientError], dict[str, GroupProgress]]:
            found = describe_all(admin, names)
            progress = {
                name: watches[name].look(brokers, one)
                for name, one in found.items()
                if isinstance(one, GroupDescription)
            }
            return found, progress

        watch_answers(
            look,
            lambda seen: show_all(session, names, *seen, with_members=members),
            pause_s=WATCH_PAUSE_S,
        )


@command(app, "delete")
def delete(session: CommandSession, names: GroupArguments, yes: YesOption = False) -> int:
    """Delete groups that have no members, and their committed offsets."""
    from raftlog.pipelines.job_state.group_deletion import GuardedGroupAdmin

    confirm(f"Delete {', '.join(names)} with all committed offsets?", yes=yes)
    with Brokers(session) as brokers:
        admin = connect(GuardedGroupAdmin, brokers)
        outcomes = [
            Outcome(
                f"group {name}",
                {"group": name},
                problem_of(partial(admin.delete_group, name), Refused),
            )
            for name in names
        ]
        deleted = [name for name, each in zip(names, outcomes, strict=True) if not each.problem]
        if deleted and not session.as_json:
            with suppress(ClientError):  # The groups are deleted anyway.
                _name_what_is_left(deleted, {key.topic for key in brokers.leaders()})
    return report(session, outcomes, done="deleted")


def _name_what_is_left(groups: list[str], topics: set[str]) -> None:
    for group in groups:
        if left := topics_of_queue(group, topics):
            print_text(
                f"the dead letters and retried jobs of group {group} stay in {', '.join(left)}; "
                "`raftlog doctor` says how to remove them"
            )


@command(app, "remove-members")
def remove(
    session: CommandSession,
    name: GroupArgument,
    instances: Annotated[
        list[str] | None,
        typer.Option(
            "--instance",
            "-i",
            metavar="ID",
            help="A static member, by its group.instance.id. Can be repeated.",
        ),
    ] = None,
    ids: Annotated[
        list[str] | None,
        typer.Option("--member", metavar="ID", help="A member, by its id. Can be repeated."),
    ] = None,
    everyone: Annotated[bool, typer.Option("--all", help="All members.")] = False,
    yes: YesOption = False,
) -> int:
    """Remove members from a group. A member that is still running joins again by itself."""
    if everyone == bool(instances or ids):
        raise InvalidArgument("give either --all or members by --instance and --member")
    failed: dict[Member, ClientError] = {}
    with connect(GroupAdmin, session) as admin:
        remove_members = partial(
            admin.remove_members,
            name,
            member_ids=ids or (),
            instance_ids=instances or (),
            all_members=everyone,
        )
        chosen = remove_members(dry_run=True)
        offer_to_stop(f"Remove {counted(len(chosen), 'member')} from {name}?", yes=yes)
        removed = remove_members(on_error=failed.__setitem__)
    outcomes = [
        Outcome(
            f"member {member.instance_id or member.member_id}",
            {"member": member.member_id, "instance": member.instance_id},
            failed.get(member),
        )
        for member in (*removed, *failed)
    ]
    return report(session, outcomes, done="removed", summary={"group": name})


def describe_all(admin: GroupAdmin, names: list[str]) -> dict[str, GroupDescription | ClientError]:
    """Return the description of each group, or the error that prevented it."""
    failed: dict[str, ClientError] = {}
    return {**admin.describe_groups(names, on_error=failed.__setitem__), **failed}


def show_all(
    session: CommandSession,
    names: list[str],
    found: Mapping[str, GroupDescription | ClientError],
    progress: Mapping[str, GroupProgress],
    *,
    with_members: bool,
) -> int:
    """Print each group, or its error. Returns the exit status."""
    for place, name in enumerate(names):
        if place and not session.as_json:
            print_text()
        group = found[name]
        if isinstance(group, ClientError):
            print_error(about(f"group {name}", group))
        elif session.as_json:
            print_json(group_row(group, progress.get(name)))
        else:
            show(group, progress.get(name), with_members=with_members)
    return EXIT_FAILED if any(isinstance(one, ClientError) for one in found.values()) else 0


def show(group: GroupDescription, progress: GroupProgress | None, *, with_members: bool) -> None:
    """Print a group, with one row for each partition.

    `progress` is None unless the group is watched.
    """
    print_head(group, progress)
    if progress is not None:
        for reason in progress.reasons:
            print_lag_reason(reason)
    if with_members and group.members:
        print_text()
        print_members(group)
    print_text()
    print_partitions(group)


def print_head(group: GroupDescription, progress: GroupProgress | None) -> None:
    shown = {
        key: value
        for key, value in head_of(group).items()
        if not (key in ("epoch", "assignment_epoch") and value is None)
    }
    shown |= {"members": len(group.members), "lag": lag_text(group)}
    if group.waiting:
        shown["waiting"] = counted(group.waiting, "delayed job")
    if progress is not None:
        shown["pace"] = str(progress.pace) if group.members else "the group has no members"
    print_pairs(shown)


def lag_text(group: GroupDescription) -> str:
    """Return the lag as a number, a range or a lower bound, with the reason for the last two."""
    lag = lag_of(group.partitions)
    if group.partitions and lag.most is None:
        unknown = counted(sum(each.lag_max is None for each in group.partitions), "partition")
        return "unknown" if lag.least is None else f"{lag} (unknown in {unknown})"
    if not lag.bound:
        return f"{group.lag:,}"
    open_count = sum(each.lag is None for each in group.partitions)
    why = "not read yet" if group.type == SHARE else "without a committed offset"
    return f"{lag.least:,} to {lag.most:,} ({counted(open_count, 'partition')} {why})"


def print_lag_reason(reason: LagReason) -> None:
    """Print why a group lags, and the commands that show the records that it reads next."""
    print_text(f"\n{reason.text} {reason.advice}")
    for key, offset in reason.next_records:
        words = with_options(
            [key.topic], "--partition", key.partition, "--offset", offset, "--count", 50
        )
        print_text(f"  {shell_command('raftlog', 'consume', *words)}")


def print_members(group: GroupDescription) -> None:
    members = [
        member_row(member) | {"owns": partitions_text(member.assigned) or "-"}
        for member in group.members
    ]
    optional = [
        column
        for column in ("instance", "rack", "epoch", "regex")
        if any(row[column] is not None for row in members)
    ]
    print_rows(["member", "client", "host", *optional, "owns"], members)


def print_partitions(group: GroupDescription) -> None:
    if group.type == SHARE:
        rows = [share_row(each) | {"members": len(each.members)} for each in group.partitions]
        print_rows(["topic", "partition", "start", "end", "lag", "members"], rows)
    else:
        print_rows(
            ["topic", "partition", "committed", "end", "lag", "client", "host", "member"],
            list(map(partition_row, group.partitions)),
        )


def summary_row(group: GroupSummary, *, as_json: bool) -> dict[str, Any]:
    is_lower_bound = group.lag is not None and lag_of(group).bound
    lag = f"{group.lag}+" if is_lower_bound and not as_json else group.lag
    return {
        "group": group.name,
        "state": group.state,
        "type": group.type,
        "protocol": group.protocol,
        "coordinator": group.coordinator,
        "lag": lag,
    }


def head_of(group: GroupDescription) -> dict[str, Any]:
    """Return the fields that a description starts with, both as text and as JSON."""
    coordinator = None
    if group.coordinator is not None:
        coordinator = f"{group.coordinator} ({group.coordinator_address})"
    return {
        "group": group.name,
        "state": group.state,
        "type": group.type,
        "assignor": group.assignor,
        "coordinator": coordinator,
        "epoch": group.epoch,
        "assignment_epoch": group.assignment_epoch,
    }


def group_row(group: GroupDescription, progress: GroupProgress | None) -> dict[str, Any]:
    watched = (
        {}
        if progress is None
        else {**vars(progress.pace), "reasons": list(map(reason_row, progress.reasons))}
    )
    return head_of(group) | {
        "lag": group.lag,
        "lag_max": group.lag_max,
        **({"waiting": group.waiting} if group.type == SHARE or group.waiting else {}),
        **watched,
        "partitions_without_lag": sum(each.lag is None for each in group.partitions),
        "members": list(map(member_row, group.members)),
        "partitions": list(
            map(share_row if group.type == SHARE else partition_row, group.partitions)
        ),
    }


def reason_row(reason: LagReason) -> dict[str, Any]:
    records = [
        {"topic": key.topic, "partition": key.partition, "offset": offset}
        for key, offset in reason.next_records
    ]
    return {"reason": reason.text, "cure": reason.advice, "next_records": records}


def member_row(member: Member) -> dict[str, Any]:
    return {
        "member": member.member_id,
        "client": member.client_id,
        "host": member.host,
        "instance": member.instance_id,
        "rack": member.rack,
        "epoch": member.epoch,
        "subscribed": None if member.subscribed is None else list(member.subscribed),
        "regex": member.regex,
        "assigned": grouped(member.assigned),
        "target": None if member.target is None else grouped(member.target),
    }


def partition_row(each: GroupPartition) -> dict[str, Any]:
    row = position_row(each, "committed")
    owner = next(iter(each.members), None)
    if owner is None:
        return row | dict.fromkeys(("member", "client", "host", "instance"))
    return row | {
        "member": owner.member_id,
        "client": owner.client_id,
        "host": owner.host,
        "instance": owner.instance_id,
    }


def share_row(each: GroupPartition) -> dict[str, Any]:
    return position_row(each, "start") | {"members": [member.member_id for member in each.members]}


def position_row(each: GroupPartition, offset_field: str) -> dict[str, Any]:
    return {
        "topic": each.topic,
        "partition": each.partition,
        offset_field: each.committed,
        "end": each.end,
        "lag": each.lag,
        "lag_max": each.lag_max,
    }
