"""The pages of one group: its lag, its members, and the reset of its offsets.

A reset has two steps. The preview computes the new offsets and puts them into the form. The POST
then commits exactly those offsets, even if the partitions have grown in between. It is refused if
the group's offsets have changed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import counted
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.group_results import Member
from raftlog.clients.admin.groups import GroupAdmin, NoOffsets, group_with_offsets
from raftlog.clients.admin.queries.groups import SHARE, commits_of, describe_group
from raftlog.clients.admin.queries.offsets import OFFSET_MAX
from raftlog.clients.admin.queries.partitions import partitions_text
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, NotFound
from raftlog.clients.connection.unknown_outcomes import is_outcome_unknown
from raftlog.clients.records.dead_letters.names import POSITION_GROUP_SUFFIX
from raftlog.ops.doctor.group_progress import STUCK_S, GroupProgress, reader_of
from raftlog.pipelines.job_state.group_deletion import GuardedGroupAdmin
from raftlog.pipelines.job_state.owners import GroupKind, group_kind, has_ordered_workers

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
from ..shown import Outdated, check_unchanged, fingerprint, topic_ids
from ..typed_times import parse_typed_time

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


class Preview(msgspec.Struct):
    """The changes in a form: topic, partition, old offset and new offset.

    `shown` is the fingerprint of the topics' ids.
    """

    moves: list[tuple[str, int, int | None, int | None]]
    shown: str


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


def is_internal(brokers: Brokers, name: str) -> bool:
    """True for a group in which raftlog keeps its own state. Raises ClientError."""
    if group_kind(name, SHARE, ()) != "internal":  # Most names need no request.
        return False
    found = describe_group(brokers, name)
    return group_kind(name, None if found is None else found.type, ()) == "internal"


async def group(request: Request) -> Response:
    name = name_of(request, "group")
    if await cluster_of(request).ask(is_internal, name):
        return internal_page(request, name, "Progress")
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


def internal_page(request: Request, name: str, tab: str) -> Response:
    queue = name.removesuffix(POSITION_GROUP_SUFFIX) if name.endswith(POSITION_GROUP_SUFFIX) else ""
    return render(request, "pages/group_internal.html", name=name, tab=tab, queue=queue)


async def lag(request: Request) -> Response:
    """The lag over time, for the plot."""
    name = name_of(request, "group")
    await progress_of(request, name)
    return JSONResponse(history_of(request, name).columns())


async def reset(request: Request) -> Response:
    """Show the form for new offsets and, once it is filled in, a preview of the changes."""
    name = name_of(request, "group")
    if await cluster_of(request).ask(is_internal, name):
        return internal_page(request, name, "Reset or delete")
    given = request.query_params
    shown = await cluster_of(request).ask(state_of, name)
    members, topics = await cluster_of(request).ask(members_and_topics, name)
    plan = None
    warning = None
    encoded = ""
    problem = ""
    if "to" in given:
        try:
            plan, warning = await cluster_of(request).ask(plan_of, name, given)
            encoded = await cluster_of(request).ask(encode_plan, plan)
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
        encoded=encoded,
        shown=shown,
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
    if given["to"] not in (OFFSET, TIME) and (value := given.get("value", "").strip()):
        raise InvalidArgument(
            f'{value!r} would not be used: choose "an offset" or "a time" under "Go to", '
            "or clear the field"
        )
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
        return {"to_time": parse_typed_time(value, "the time")}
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


def state_of(brokers: Brokers, name: str) -> str:
    """Return the fingerprint of a group's offsets. Raises ClientError."""
    _, offsets, _ = group_with_offsets(brokers, name)
    return fingerprint(sorted(offsets.items()))


def encode_plan(brokers: Brokers, plan: Sequence[Move]) -> str:
    """Return the previewed changes as a field of the form that makes them. Raises ClientError."""
    moves = [(*move.partition, move.committed, move.new) for move in plan if not move.problem]
    shown = fingerprint(topic_ids(brokers, (topic for topic, *_ in moves)))
    return msgspec.json.encode(Preview(moves, shown)).decode()


def apply_preview(brokers: Brokers, name: str, text: str) -> str:
    """Carry out the result of `encode_plan`, and return what was done.

    Raises Outdated if the preview is out of date, and ClientError.
    """
    try:
        preview = msgspec.json.decode(text, type=Preview)
    except msgspec.DecodeError:
        raise InvalidArgument(
            "the form does not say which offsets to change: go back, and show the preview again"
        ) from None
    moves = [Move(TopicPartition(topic, at), old, new) for topic, at, old, new in preview.moves]
    if not moves:
        raise InvalidArgument("there are no offsets to change")
    present = fingerprint(topic_ids(brokers, (move.partition.topic for move in moves)))
    check_unchanged(preview.shown, present, "a topic of the preview was deleted or replaced")
    _, offsets, _ = group_with_offsets(brokers, name)
    for move in moves:
        if offsets.get(move.partition) != move.committed:
            raise Outdated(f"the offset of the group in {move.partition} has changed")
    return carry_out(brokers, name, {move.partition: move.new for move in moves})


def delete_group(brokers: Brokers, name: str, shown: str | None) -> None:
    """Raises Outdated if the group's offsets differ from the `shown` ones, and ClientError."""
    check_unchanged(shown, state_of(brokers, name), f"the offsets of group {name} have changed")
    connect(GuardedGroupAdmin, brokers).delete_group(name)


async def change(request: Request) -> Response:
    """Apply the previewed changes, or delete the group."""
    name = name_of(request, "group")
    fields = await form_of(request)
    cluster = cluster_of(request)
    path = f"/groups/{path_part(name)}"
    try:
        if await cluster.ask(is_internal, name):
            raise InvalidArgument(f"nothing was changed: raftlog keeps its own state in {name}")
        if fields.get("action") == "delete":
            check_confirmed(fields, name)
            await cluster.do(delete_group, name, fields.get("shown"))
            return done("/groups", f"group {name} is deleted")
        return done(path, await cluster.do(apply_preview, name, fields.get("plan", "")))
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
        rest = "perhaps not" if any(map(is_outcome_unknown, failed.values())) else "not"
        raise ClientError(
            f"{text}, {len(failed):,} {rest}: "
            + "; ".join(f"{key}: {problem}" for key, problem in list(failed.items())[:5])
        )
    return text


ROUTES: Final = (
    Route("/groups/{group}", group),
    Route("/groups/{group}/lag", lag),
    Route("/groups/{group}/reset", reset),
    Route("/groups/{group}/reset", change, methods=["POST"]),
)
