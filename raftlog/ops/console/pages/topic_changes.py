"""Creates topics, adds partitions, and deletes records and topics."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.ids import TopicPartition
from raftlog.base.state_topics import deletion_warning
from raftlog.base.text.display import counted
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.offsets import Deletion, OffsetAdmin, count_deletion
from raftlog.clients.admin.queries.offsets import LATEST
from raftlog.clients.admin.queries.partitions import Choice, find_partitions
from raftlog.clients.admin.retention import POLICY
from raftlog.clients.admin.topics import TopicAdmin, delete_topics, limits_of_new
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.pairs import parse_pairs
from raftlog.pipelines.job_state.partitions import PartitionAdmin, partition_risks

from ..page import check_confirmed, cluster_of, done, form_of, if_possible, path_part, render
from ..shown import Outdated, check_unchanged, fingerprint, topic_ids

NOT_A_NUMBER: Final = re.compile(r"\.(ms|bytes): Not a number")
UNIT_EXAMPLES: Final = {"ms": "a duration such as 1d or 90m", "bytes": "a size such as 512MiB"}


async def create_form(request: Request) -> Response:
    return render(request, "pages/create_topic.html", given=request.query_params, problem="")


async def create(request: Request) -> Response:
    fields = await form_of(request)
    topic = fields.get("name", "").strip()
    try:
        configs = parse_pairs(
            [line for line in fields.get("configs", "").split("\n") if line.strip()], "the setting"
        )
        check_policy(configs)
        partitions = number_of(fields, "partitions")
        replicas = number_of(fields, "replicas")
        await cluster_of(request).do(
            lambda brokers: connect(TopicAdmin, brokers).create_topic(
                topic, partitions=partitions, replication_factor=replicas, configs=configs
            )
        )
    except ClientError as error:
        return render(
            request, "pages/create_topic.html", given=fields, problem=with_units(error), status=400
        )
    limits = await if_possible(cluster_of(request).ask(limits_of_new, topic))
    keeps = "" if limits is None else f". It keeps {limits}"
    return done(f"/topics/{path_part(topic)}/partitions", f"{topic} was created{keeps}")


def check_policy(configs: Mapping[str, str]) -> None:
    """Raise InvalidArgument for an empty `cleanup.policy`, which brokers accept."""
    if POLICY in configs and not configs[POLICY].strip(", "):
        raise InvalidArgument(
            f"an empty {POLICY} turns off both retention and compaction: give delete, compact "
            "or compact,delete. To keep all records, set retention.ms to -1"
        )


def with_units(error: ClientError) -> str:
    """Return the error of a broker about a config, with the units that brokers do not know."""
    found = NOT_A_NUMBER.search(str(error))
    return f"{error}. Give a number, or {UNIT_EXAMPLES[found[1]]}" if found else str(error)


def number_of(fields: Mapping[str, str], name: str) -> int | None:
    """Return the number in a field, or None if it is empty. Raises InvalidArgument."""
    text = fields.get(name, "").strip()
    if text and not (text.isdecimal() and len(text) < 10 and 0 < int(text) < 2**15):
        raise InvalidArgument(f"{name}: {text!r} is not a whole number from 1 to {2**15 - 1:,}")
    return int(text) if text else None


async def add_partitions(request: Request) -> Response:
    topic = request.path_params["topic"]
    fields = await form_of(request)
    path = f"/topics/{path_part(topic)}/partitions"
    try:
        count = number_of(fields, "count") or 0
        await cluster_of(request).do(grow, topic, count, "force" in fields)
    except ClientError as error:
        return done(path, problem=str(error))
    return done(path, f"{topic} has {counted(count, 'partition')} now")


def grow(brokers: Brokers, topic: str, count: int, force: bool) -> None:
    """Raises ClientError."""
    if not force and (risks := partition_risks(brokers, [topic], count)):
        consent = 'no partitions are added unless you tick "even if readers depend on the keys"'
        raise ClientError(f"{consent}. {' '.join(risks)}")
    connect(PartitionAdmin, brokers).add_partitions(topic, total=count, force=True)


class Contents(NamedTuple):
    """What a deletion would remove. `shown` is the fingerprint of the topic's id."""

    shown: str
    deletion: Deletion
    warning: str | None  # What is lost with a topic that holds state.

    @property
    def ends(self) -> list[int]:
        """The end offset of each partition, or LATEST if its leader does not answer."""
        return [end for _, end in sorted(self.deletion.limits.items())]


def contents_of(brokers: Brokers, topic: str) -> Contents:
    """Raises ClientError."""
    shown = fingerprint(topic_ids(brokers, [topic]))
    limits = dict.fromkeys(find_partitions(brokers, [Choice(topic)]), LATEST)
    return Contents(shown, count_deletion(brokers, limits), deletion_warning(topic))


async def delete(request: Request) -> Response:
    """Delete a topic or its records. The user confirms by typing the name of the topic."""
    topic = request.path_params["topic"]
    fields = await form_of(request)
    path = f"/topics/{path_part(topic)}/settings"
    try:
        check_confirmed(fields, topic)
        if fields.get("what") == "records":
            return done(path, await cluster_of(request).do(delete_records, topic, fields))
        if fields.get("what") == "topic":
            return done("/topics", await cluster_of(request).do(delete_topic, topic, fields))
        raise InvalidArgument("the form does not say what to delete: press the button again")
    except ClientError as error:
        return done(path, problem=str(error))


def ends_then_and_now(
    brokers: Brokers, topic: str, fields: Mapping[str, str]
) -> tuple[list[int], list[int]]:
    """Return the end offsets in the form, and the present ones.

    Raises Outdated if the form is about an earlier topic with this name, and ClientError.
    """
    try:
        shown_ends = msgspec.json.decode(fields.get("ends", ""), type=list[int])
    except msgspec.DecodeError:
        raise InvalidArgument("the form names no records: press the button again") from None
    present = contents_of(brokers, topic)
    check_unchanged(fields.get("shown"), present.shown, f"{topic} was deleted and created again")
    return shown_ends, present.ends


def delete_topic(brokers: Brokers, topic: str, fields: Mapping[str, str]) -> str:
    """Delete a topic, unless it has new records that the form does not include.

    Returns what was done. Raises ClientError.
    """
    shown_ends, ends = ends_then_and_now(brokers, topic, fields)
    if shown_ends != ends and "with_later" not in fields:
        raise Outdated(
            f"the records or partitions of {topic} have changed",
            'Stop its producers and try again, or tick "also the records written since"',
        )
    notices = [f"{topic} was deleted"]
    delete_topics(brokers, topic, warn=notices.append)
    return ". ".join(notices)


def delete_records(brokers: Brokers, topic: str, fields: Mapping[str, str]) -> str:
    """Delete the records that the page has counted, and no later ones.

    Returns what was done. Raises ClientError for the first partition where that fails.
    """
    shown_ends, ends = ends_then_and_now(brokers, topic, fields)
    if LATEST in shown_ends:
        raise ClientError(
            f"nothing was deleted, because some records of {topic} could not be counted. "
            "Try again when all its partitions have a leader"
        )
    limits = {TopicPartition(topic, number): end for number, end in enumerate(shown_ends)}
    connect(OffsetAdmin, brokers).delete_records(limits)
    if shown_ends == ends:
        return f"all records of {topic} were deleted"
    return f"the counted records of {topic} were deleted. Those that were written since are kept"


ROUTES: Final = (
    Route("/create-topic", create_form),
    Route("/create-topic", create, methods=["POST"]),
    Route("/topics/{topic}/partitions", add_partitions, methods=["POST"]),
    Route("/topics/{topic}/delete", delete, methods=["POST"]),
)
