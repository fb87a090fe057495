"""Sends right and wrong requests, and compares their answers with the records of the topic."""

from __future__ import annotations

import gzip
import itertools
import json
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPException
from pathlib import Path
from typing import Final, NamedTuple

from raftlog import Admin
from tests.pipelines.jobs.http.senders.servers import Answer, HttpServer, post
from tests.waiting import eventually

RECORD_BYTES_MAX: Final = 10_000
TOPIC_CONFIG: Final = {"max.message.bytes": RECORD_BYTES_MAX}
SENDERS: Final = 4
PAUSE_S: Final = 0.05
RIGHT_FORMS: Final = ("array", "lines", "gzip")
# Each of these begins with records that could be written.
WRONG_FORMS: Final = ("last record too large", "cut gzip")
FORMS: Final = (*RIGHT_FORMS, *WRONG_FORMS)


class Exchange(NamedTuple):
    """A request and its answer, which is None if the connection has failed."""

    number: int
    form: str
    values: list[bytes]
    answer: Answer | None

    @property
    def status(self) -> int | None:
        return self.answer.status if self.answer else None

    def violation(self, stored: list[bytes]) -> str | None:
        """Say how the answer and the stored records break the rule, if they do."""
        is_refused = self.status in range(400, 500)
        if self.status == 200 and sorted(stored) != self.values:
            return f"200, but {len(stored)} of {len(self.values)} records are stored"
        if self.form in WRONG_FORMS and stored:
            return f"{self.status} for a wrong request, but {len(stored)} records are stored"
        if self.form in RIGHT_FORMS and is_refused:
            return f"{self.status} for a right request"
        if not is_refused and self.status not in (200, 503, None):
            return f"{self.status} instead of 503"
        if self.answer and self.status == 503 and not self.answer.retry_after:
            return "503 without Retry-After"
        return None


class Traffic:
    """Each request is sent once. The topic must have TOPIC_CONFIG."""

    def __init__(self, port: int, topic: str, *, token: str = "") -> None:
        self.exchanges: list[Exchange] = []
        self.token = token
        self._port = port
        self._topic = topic
        self._numbers = itertools.count()

    @contextmanager
    def flowing(self) -> Iterator[None]:
        has_ended = threading.Event()

        def keep_sending() -> None:
            while not has_ended.wait(PAUSE_S):
                self.exchanges.append(self._exchange(next(self._numbers)))

        with ThreadPoolExecutor(SENDERS) as threads:
            senders = [threads.submit(keep_sending) for _ in range(SENDERS)]
            try:
                yield
            finally:
                has_ended.set()
        for sender in senders:
            sender.result()

    def wait_for(self, *statuses: int, count: int = 10) -> None:
        """Wait until further requests have got one of these answers."""
        first = len(self.exchanges)
        eventually(
            lambda: sum(each.status in statuses for each in self.exchanges[first:]) >= count,
            f"{count} answers with {statuses}",
        )

    def violations(self, values: Iterable[bytes]) -> list[str]:
        """Judge all exchanges by the values that the topic has."""
        stored = defaultdict(list)
        for value in values:
            stored[json.loads(value)["request"]].append(value)
        return [
            f"request {each.number} ({each.form}): {violation}"
            for each in self.exchanges
            if (violation := each.violation(stored[each.number]))
        ]

    def _exchange(self, number: int) -> Exchange:
        form = FORMS[number % len(FORMS)]
        values = [b'{"request":%d,"part":%d}' % (number, part) for part in range(1 + number % 7)]
        if form == "last record too large":
            values.append(b'{"request":%d,"part":"%b"}' % (number, b"x" * RECORD_BYTES_MAX))
        body = b"[%b]" % b",".join(values) if form == "array" else b"\n".join(values)
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        if form in ("gzip", "cut gzip"):
            headers["Content-Encoding"] = "gzip"
            body = gzip.compress(body)
        if form == "cut gzip":
            body = body[:-4]
        try:
            answer = post(self._port, self._topic, body, headers)
        except ConnectionError, HTTPException:
            answer = None
        return Exchange(number, form, values, answer)


def check_http_input(servers: str, admin: Admin, directory: Path) -> None:
    """Check the rule on any cluster, and that the server reports as a job."""
    admin.create_topic("posted", partitions=2, configs=TOPIC_CONFIG)
    with HttpServer(servers, directory, "posted") as server:
        traffic = Traffic(server.port, "posted")
        with traffic.flowing():
            traffic.wait_for(200)
            traffic.wait_for(413, count=1)
        eventually(lambda: "http-posted" in [job.name for job in admin.list_jobs()])
    assert traffic.violations(record.value for record in admin.consume("posted")) == []
