"""The page of a queue's deliveries and dead letters, which it can retry and dismiss.

Kafka's protocol has no delivery counts, neither of a group nor of an unacknowledged record. The
counts of a group come from the metrics of raftlog's nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.protocol.letter_headers import failure_in
from raftlog.base.text.display import counted
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.dead_letter_topics import dead_letter_problem
from raftlog.clients.admin.queries.configs import Resource, config_values
from raftlog.clients.admin.queries.groups import SHARE
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.dead_letters.letters import (
    OpenLetters,
    Position,
    letter_topic_of,
    open_letters,
)
from raftlog.clients.records.dead_letters.names import HEADER
from raftlog.clients.records.dead_letters.overtaking import OUT_OF_ORDER, REPLAY, refuse_overtaken
from raftlog.clients.records.dead_letters.retrying import Retry
from raftlog.clients.records.text.record_types import Consumed
from raftlog.clients.records.waiting_jobs import WaitingJob
from raftlog.ops.doctor.health import health_reports

from ..decoding import decoder_of
from ..markup import cut, shortened
from ..node_metrics import deliveries_of
from ..page import cluster_of, done, form_of, if_possible, name_of, path_part, render
from ..reading import Found, read_page
from ..shown import check_unchanged
from .group import progress_of
from .records import Query, bounds_for, ends_of, parse_query

FRESH_S: Final = 5.0
LETTERS_MAX: Final = 20
SEARCH_S: Final = 1.0  # Several groups may share a topic for their dead letters.
HEADER_CHARS_MAX: Final = 1000


class Open(NamedTuple):
    """The open letters, counted by their reason.

    `starts` has their first offsets, and `end` is the position after them, as a field of a form.
    """

    reasons: Counter[str]
    is_complete: bool
    deleted_count: int
    starts: Mapping[int, int]
    end: str


async def deliveries(request: Request) -> Response:
    name = name_of(request, "group")
    cluster = cluster_of(request)
    # This also checks that the user may see the group.
    group = (await progress_of(request, name)).group
    configs = await if_possible(
        cluster.known(
            ("group settings", name), config_values, Resource("group", name), fresh_s=FRESH_S
        )
    )
    topic = await if_possible(
        cluster.known(("letters of", name), letter_topic_of, name, fresh_s=FRESH_S)
    )
    found = None
    problem = ""
    topic_problem = None
    opened = None
    if topic and group.type == SHARE:  # An ordered worker can write its letters to any topic.
        topic_problem = await if_possible(
            cluster.known(
                ("letter topic", name, topic),
                partial(dead_letter_problem, group=name),
                topic,
                fresh_s=FRESH_S,
            )
        )
    if topic:
        query = Query(topic, before=parse_query(request, topic).before)
        opened = await if_possible(
            cluster.known(("open letters", name, topic), count_open, name, topic, fresh_s=FRESH_S)
        )
        key = ("letters", name, str(query))
        if decoder := await if_possible(decoder_of(request, topic)):
            found = await if_possible(
                cluster.known(key, read_letters, name, query, decoder, fresh_s=FRESH_S)
            )
        try:
            # The letters are also shown while the registry is down or refuses.
            found = found or await cluster.known(key, read_letters, name, query, fresh_s=FRESH_S)
        except ClientError as error:
            problem = str(error)
    return render(
        request,
        "pages/deliveries.html",
        name=name,
        tab="",
        found=group,
        counts=await if_possible(
            cluster.known(("deliveries", name), deliveries_of, name, fresh_s=FRESH_S)
        ),
        waiting=await if_possible(
            cluster.known(("waiting", name), count_waiting, name, fresh_s=FRESH_S)
        ),
        opened=opened,
        order_warning="" if group.type == SHARE else f"{OUT_OF_ORDER} {REPLAY}",
        retry=shell_command("raftlog", "groups", "retry-dead-letters", names=[name]),
        topic_problem=topic_problem,
        configs=configs,
        topic=topic,
        letters=[(record, headers_of(record)) for record in found.records] if found else [],
        older=ends_of(found.rest) if found and not found.is_complete else "",
        reason_of=reason_of,
        problem=problem,
    )


def count_waiting(brokers: Brokers, group: str) -> int:
    """Return how many records wait for their next delivery. Raises ClientError."""
    reports = health_reports(brokers).values()
    return sum(each.waiting for report in reports for each in report.queues if each.group == group)


def count_open(brokers: Brokers, group: str, topic: str) -> Open:
    """Raises ClientError."""
    letters = OpenLetters(brokers, group, topic)
    reasons: Counter[str] = Counter()
    _, is_complete = letters.count(
        timeout_s=SEARCH_S, on_letter=lambda letter: reasons.update([reason_of(letter)])
    )
    end = msgspec.json.encode(letters.end).decode()
    return Open(reasons, is_complete, letters.deleted_count, letters.position.offsets, end)


def reason_of(letter: Consumed) -> str:
    """Return the worker's exception, or else what the broker knows."""
    exception = failure_in(letter.headers).shortened().exception
    return exception or headers_of(letter).get("message", "unknown")


def read_letters(
    brokers: Brokers, group: str, query: Query, decode: Callable[[Consumed], Consumed] | None = None
) -> Found:
    """Return the newest dead letters of a group, with shortened values. Raises ClientError."""
    group_header = (f"{HEADER}group", group.encode())
    _, bounds = bounds_for(brokers, query)
    return read_page(
        brokers.session,
        bounds,
        count=LETTERS_MAX,
        is_newest_first=True,
        is_wanted=lambda record: group_header in record.headers,
        decode=decode,
        shorten=lambda record: record._replace(key=None, value=shortened(record.value)),
        seconds=SEARCH_S,
    )


def headers_of(letter: Consumed) -> dict[str, str]:
    """Return the headers of a dead letter without their prefix, such as `topic` and `message`."""
    headers = {
        name.removeprefix(HEADER): cut(value.decode(errors="replace"), HEADER_CHARS_MAX)
        for name, value in letter.headers
        if name.startswith(HEADER) and value
    }
    job = WaitingJob.parse(letter).record
    if job is not letter:  # The broker knows only the topic in which a job for later became due.
        topic = cut(job.topic, HEADER_CHARS_MAX)
        headers |= {"topic": topic, "partition": str(job.partition), "offset": str(job.offset)}
    return headers


async def close_letters(request: Request) -> Response:
    """Retry or dismiss the open letters."""
    name = name_of(request, "group")
    fields = await form_of(request)
    cluster = cluster_of(request)
    path = f"/groups/{path_part(name)}"
    try:
        if fields.get("action") == "retry":
            return done(
                path, await cluster.do(retry, name, fields.get("end", ""), "force" in fields)
            )
        return done(path, await cluster.do(dismiss, name, fields.get("end", "")))
    except ClientError as error:
        return done(path, problem=str(error))


def shown_letters(brokers: Brokers, group: str, end: str) -> OpenLetters:
    """Return the open letters without those that came after the page's. Raises ClientError."""
    letters = open_letters(brokers, group)
    try:
        position = msgspec.json.decode(end, type=Position)
    except msgspec.DecodeError:
        raise InvalidArgument("the form names no dead letters: press the button again") from None
    check_unchanged(position.topic_id, letters.end.topic_id, "the dead-letter topic was replaced")
    letters.end_at(position)
    return letters


def retry(brokers: Brokers, group: str, end: str, force: bool) -> str:
    """Retry the letters that the user has seen. Returns what was done. Raises ClientError."""
    letters = shown_letters(brokers, group, end)
    if not force:
        refuse_overtaken(brokers, letters, consent='tick "even out of order"')
    result = Retry(brokers, letters)
    result.run()
    text = f"retried {counted(result.count, 'dead letter')}"
    if result.lost:
        raise ClientError(
            f"{text}, but {counted(result.lost, 'job')} can't be retried: "
            "the original was deleted, and the dead letter has no copy"
        )
    return text


def dismiss(brokers: Brokers, group: str, end: str) -> str:
    """Dismiss only the letters that the user has confirmed. Raises ClientError."""
    count = shown_letters(brokers, group, end).dismiss()
    return f"dismissed {counted(count, 'dead letter')}"


ROUTES: Final = (
    Route("/groups/{group}/deliveries", deliveries),
    Route("/groups/{group}/deliveries", close_letters, methods=["POST"]),
)
