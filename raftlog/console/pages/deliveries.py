"""The page of a share group's deliveries and dead letters.

Kafka's protocol has no delivery counts, neither of a group nor of an unacknowledged record. The
counts of a group come from the metrics of raftlog's nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.admin.dead_letter_topics import TOPIC_NAME, dead_letter_problem
from raftlog.admin.queries.configs import Resource, config_values
from raftlog.admin.queries.groups import SHARE
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.doctor.health import health_reports
from raftlog.records.dead_letters.letters import OpenLetters
from raftlog.records.dead_letters.names import HEADER
from raftlog.records.text.lines import Consumed
from raftlog.text.shell import shell_command

from ..markup import cut
from ..node_metrics import deliveries_of
from ..page import cluster_of, if_possible, name_of, render
from ..reading import Found, read_page
from .group import progress_of
from .records import Query, bounds_for

FRESH_S: Final = 5.0
LETTERS_MAX: Final = 20
SEARCH_S: Final = 1.0  # Several groups may share a topic for their dead letters.
HEADER_CHARS_MAX: Final = 300


class Letter(NamedTuple):
    """A dead letter.

    `about` has its headers without their prefix: `topic`, `partition`, `offset`, `delivery.count`,
    `message`, `exception` and `host`.
    """

    record: Consumed
    about: Mapping[str, str]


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
    topic = (configs or {}).get(TOPIC_NAME)
    found = None
    problem = ""
    topic_problem = None
    open_letters = None
    if topic and group.type == SHARE:  # An ordered worker can write its letters to any topic.
        topic_problem = await if_possible(
            cluster.known(("letter topic", topic), dead_letter_problem, topic, fresh_s=FRESH_S)
        )
    if topic:
        open_letters = await if_possible(
            cluster.known(("open letters", name, topic), count_open, name, topic, fresh_s=FRESH_S)
        )
        try:
            found = await cluster.known(
                ("letters", name, topic), read_letters, name, topic, fresh_s=FRESH_S
            )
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
        open_letters=open_letters,
        retry=shell_command("raftlog", "groups", "retry-dead-letters", names=[name]),
        topic_problem=topic_problem,
        configs=configs,
        topic=topic,
        letters=[letter_of(record) for record in found.records] if found else [],
        has_more=found is not None and not found.is_complete,
        problem=problem,
    )


def count_waiting(brokers: Brokers, group: str) -> int:
    """Return how many records wait for their next delivery. Raises ClientError."""
    reports = health_reports(brokers).values()
    return sum(each.waiting for report in reports for each in report.queues if each.group == group)


def count_open(brokers: Brokers, group: str, topic: str) -> tuple[int, bool]:
    return OpenLetters(brokers, group, topic).count(timeout_s=SEARCH_S)


def read_letters(brokers: Brokers, group: str, topic: str) -> Found:
    """Return the newest dead letters of a group, without their keys and values.

    Raises ClientError.
    """
    group_header = (f"{HEADER}group", group.encode())
    _, bounds = bounds_for(brokers, Query(topic))
    return read_page(
        brokers.session,
        bounds,
        count=LETTERS_MAX,
        is_newest_first=True,
        is_wanted=lambda record: group_header in record.headers,
        shorten=lambda record: record._replace(key=None, value=None),
        seconds=SEARCH_S,
    )


def letter_of(record: Consumed) -> Letter:
    texts = {
        name.removeprefix(HEADER): value.decode(errors="replace")
        for name, value in record.headers
        if name.startswith(HEADER) and value
    }
    return Letter(record, {name: cut(text, HEADER_CHARS_MAX) for name, text in texts.items()})


ROUTES: Final = (Route("/groups/{group}/deliveries", deliveries),)
