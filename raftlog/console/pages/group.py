"""The pages of one group: its lag, its members, and the reset of its offsets.

A reset has two steps. The preview computes the new offsets and puts them into the form. The POST
then commits exactly those offsets, even if the partitions have grown in between.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from raftlog.admin.connected import connect
from raftlog.admin.group_results import Member
from raftlog.admin.groups import GroupAdmin, NoOffsets
from raftlog.admin.queries.groups import SHARE, commits_of
from raftlog.admin.queries.offsets import OFFSET_MAX
from raftlog.admin.queries.partitions import partitions_text
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError, InvalidArgument, NotFound
from raftlog.client.time_arguments import parse_timestamp
from raftlog.doctor.group_progress import STUCK_S, GroupProgress, reader_of
from raftlog.ids import TopicPartition
from raftlog.pipeline.group_deletion import GuardedGroupAdmin
from raftlog.pipeline.owners import GroupKind, group_kind, has_ordered_workers
from raftlog.text.display import counted

from ..lags import History
from ..page import (
    check_confirmed,
    cluster_of,
    done,
    form_of,
    if_possible,
    linked,
    name_of,
    path_part,
    render,
)

HISTORIES_MAX: Final = 50  # Per user, for the groups that were viewed last.
SAMPLE_S: Final = 2.0
KIND_S: Final = 5.0
START = "start"
END = "end"
OFFSET = "offset"
TIME = "time"
FORGET = "forget"


class Move(NamedTuple):
    """The change that a reset makes in one partition.

    `new` is None if the offset will be deleted. `problem` says why it can't be changed.
    """

    partition: TopicPartition
    committed: int | None
    new: int | None
    problem: str = ""

    @property
    def again(self) -> int:
        """How many offsets will be read again, negative if they will be skipped."""
        return 0 if self.committed is None or self.new is None else self.committed - self.new


def history_of(request: Request, name: str) -> History:
    histories = cluster_of(request).kept("histories", lambda: lru_cache(HISTORIES_MAX)(History))
    return histories(name)


async def progress_of(request: Request, name: str) -> GroupProgress:
    """Return the group's progress, and sample its lag if that is due. Raises ClientError."""
    return await cluster_of(request).known(
        ("group", name), history_of(request, name).sample, fresh_s=SAMPLE_S
    )


async def kind_of(request: Request, name: str) -> GroupKind:
    """Return what the commits of a group say about it. Ordered workers count as a queue."""
    answer = cluster_of(request).known(("commits", name), commits_of, name, fresh_s=KIND_S)
    commits = (await if_possible(answer) or {}).values()
    return "queue" if has_ordered_workers(commits) else group_kind(name, None, commits)


async def group(request: Request) -> Response:
    name = name_of(request, "group")
    progress = await progress_of(request, name)
    return render(
        request,
        "pages/group.html",
        name=name,
        tab="Progress",
        progress=progress,
        kind="queue" if progress.group.type == SHARE else await kind_of(request, name),
        stuck_s=STUCK_S,
        owns=partitions_text,
        reader_of=reader_of,
    )


async def lag(request: Request) -> Response:
    """The lag over time, for the plot."""
    name = name_of(request, "group")
    await progress_of(request, name)
    return JSONResponse(history_of(request, name).columns())


async def reset(request: Request) -> Response:
    """Show the form for new offsets and, once it is filled in, a preview of the changes."""
    name = name_of(request, "group")
    given = request.query_params
    members, topics = await cluster_of(request).ask(members_and_topics, name)
    plan = None
    warning = None
    problem = ""
    if "to" in given:
        try:
            plan, warning = await cluster_of(request).ask(plan_of, name, given)
        except ClientError as error:
            problem = str(error)
    return render(
        request,
        "pages/group_reset.html",
        name=name,
        tab="Reset or delete",
        kind=await kind_of(request, name),
        members=members,
        topics=topics,
        given=given,
        plan=plan,
        replay_warning=warning,
        problem=problem,
        encoded=encode_plan(plan or ()),
        status=400 if problem else 200,
    )


def members_and_topics(brokers: Brokers, name: str) -> tuple[tuple[Member, ...], list[str]]:
    """Return the members of a group, and the topics in which it has offsets.

    The group may be new. Raises ClientError.
    """
    try:
        found = connect(GroupAdmin, brokers).describe_group(name)
    except NotFound:
        return (), []
    topics = {each.topic for each in found.partitions if each.committed is not None}
    return found.members, sorted(topics)


def plan_of(brokers: Brokers, name: str, given: Mapping[str, str]) -> tuple[list[Move], str | None]:
    """Return the changes that the form asks for, and a warning. Raises ClientError."""
    admin = connect(GroupAdmin, brokers)
    topic = given.get("topic", "").strip()
    failed: dict[TopicPartition, ClientError] = {}
    if given["to"] == FORGET:
        try:
            plan = admin.delete_offsets(name, partitions=[topic or "*"], dry_run=True)
        except NoOffsets:
            return [], None
    else:
        plan = admin.reset_offsets(
            name,
            **target_of(given),
            partitions=[topic] if topic else None,
            dry_run=True,
            on_error=failed.__setitem__,
        )
    moves = [Move(each.partition, each.old, each.new) for each in plan.changes]
    moves += [Move(key, None, None, str(problem)) for key, problem in failed.items()]
    return sorted(moves), plan.replay_warning


def target_of(given: Mapping[str, str]) -> dict[str, Any]:
    """Return the argument of `reset_offsets` that the form asks for. Raises InvalidArgument."""
    value = given.get("value", "").strip()
    if given["to"] == TIME:
        parse_timestamp(value, "the time")  # For an error that names the field.
        return {"to_time": value}
    if given["to"] == OFFSET:
        number = value.replace(",", "")
        if not number.isdecimal() or len(number) > 20 or int(number) > OFFSET_MAX:
            raise InvalidArgument(
                f"{value!r} is not an offset, which is a whole number such as 1200"
            )
        return {"to": int(number)}
    if given["to"] not in (START, END):
        raise InvalidArgument(f"{given['to']!r} is no place in a partition")
    return {"to": "earliest" if given["to"] == START else "latest"}


def encode_plan(plan: list[Move] | tuple[()]) -> str:
    """Return the previewed changes as a field of the form that makes them."""
    return json.dumps(
        [[*move.partition, move.new] for move in plan if not move.problem], separators=(",", ":")
    )


def decode_plan(text: str) -> dict[TopicPartition, int | None]:
    """Parse the result of `encode_plan`. Raises InvalidArgument."""
    try:
        plan = {
            TopicPartition(str(topic), int(partition)): None if new is None else int(new)
            for topic, partition, new in json.loads(text)
        }
    except (ValueError, TypeError):
        raise InvalidArgument(
            "the form does not say which offsets to change: go back, and show the preview again"
        ) from None
    if not plan:
        raise InvalidArgument("there are no offsets to change")
    return plan


async def change(request: Request) -> Response:
    """Apply the previewed changes, or delete the group."""
    name = name_of(request, "group")
    fields = await form_of(request)
    path = f"/groups/{path_part(name)}"
    try:
        if fields.get("action") == "delete":
            check_confirmed(fields, name)
            await cluster_of(request).do(
                lambda brokers: connect(GuardedGroupAdmin, brokers).delete_group(name)
            )
            return done("/groups", f"group {name} is deleted")
        plan = decode_plan(fields.get("plan", ""))
        return done(path, await cluster_of(request).do(carry_out, name, plan))
    except ClientError as error:
        return done(f"{path}/reset{linked(request)}", problem=str(error))


def carry_out(brokers: Brokers, name: str, plan: Mapping[TopicPartition, int | None]) -> str:
    """Commit these offsets, and delete those that are None.

    Returns what was done. Raises ClientError.
    """
    admin = connect(GroupAdmin, brokers)
    to_delete = [key for key, new in plan.items() if new is None]
    to_commit = {key: new for key, new in plan.items() if new is not None}
    failed: dict[TopicPartition, ClientError] = {}
    if to_commit:
        admin.alter_offsets(name, offsets=to_commit, on_error=failed.__setitem__)
    if to_delete:
        # The offsets of a share group can only be deleted for whole topics.
        is_share = admin.describe_group(name).type == SHARE
        admin.delete_offsets(
            name,
            partitions=sorted({key.topic for key in to_delete}) if is_share else to_delete,
            on_error=failed.__setitem__,
        )

    action = "reset: the consumers can start again" if to_commit else "deleted"
    text = f"{counted(len(plan) - len(failed), 'offset')} {action}"
    if failed:
        raise ClientError(
            f"{text}, {len(failed):,} not: "
            + "; ".join(f"{key}: {problem}" for key, problem in list(failed.items())[:5])
        )
    return text


ROUTES: Final = (
    Route("/groups/{group}", group),
    Route("/groups/{group}/lag", lag),
    Route("/groups/{group}/reset", reset),
    Route("/groups/{group}/reset", change, methods=["POST"]),
)
