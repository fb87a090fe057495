"""The ASGI application of an input.

200 means that all records are acknowledged. 4xx means that the request is wrong, and nothing was
written. All else is 503, also our own exceptions, because senders drop data after other codes.
"""

from __future__ import annotations

import asyncio
import io
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import msgspec

from raftlog.base.errors import RaftlogError
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.text.record_types import Record
from raftlog.pipelines.jobs.runtime.failures import explained, failure_of

from . import envelopes
from .access import challenge_for
from .body_records import Splitter
from .in_flight import InFlight, Ticket, not_accepting, unacknowledged
from .options import BODY_BYTES_MAX
from .refusals import LargeRecord, Refusal, too_large
from .request import Request, query_of
from .rules import Rules
from .sending import PART_RECORDS_MAX, Places, Sender
from .tally import OTHER_TOPIC, Tally
from .topics import schema_error
from .values import SMALL_BYTES

type Receive = Callable[[], Awaitable[Mapping[str, Any]]]
type Send = Callable[[Mapping[str, Any]], Awaitable[None]]

TOPICS_PATH: Final = "/topics/"
METHODS: Final = ("POST", "PUT", "OPTIONS")
SENDING_METHODS: Final = ("POST", "PUT", "PATCH")
NAMED_TOPICS_MAX: Final = 5
# The memory of a request and of a record, beyond their content.
REQUEST_BYTES: Final = 8 * 1024
RECORD_BYTES: Final = 160
SENT_RECORD_BYTES: Final = 500  # In addition, while librdkafka has the record.
DISCARD_S_MAX: Final = 2.0
PLACES_PER_STEP: Final = 1000
HEADERS_BY_STATUS: Final = {
    405: (b"allow", ", ".join((*METHODS, "HEAD")).encode()),
    408: (b"connection", b"close"),
    503: (b"retry-after", b"1"),
}


class Answer(NamedTuple):
    status: int
    body: bytes
    media_type: bytes = b"application/json"


class Application:
    """The job's thread replaces `rules`, `sender`, `is_cut_off` and `closed_topics` at any time."""

    def __init__(self, topics: Collection[str], rules: Rules) -> None:
        self.rules = rules
        self.sender: Sender | None = None  # None while the job does not work.
        self.is_cut_off = False
        self.closed_topics: frozenset[str] = frozenset()  # They have had a schema since the start.
        self.tally = Tally()
        self.in_flight = InFlight()
        self._topics = frozenset(topics)

    async def __call__(self, scope: Mapping[str, Any], receive: Receive, send: Send) -> None:
        request = _request_of(scope)
        headers = self.rules.access.answer_headers(request)
        ticket = Ticket(self.in_flight)
        if request.topic and request.method in METHODS:
            answer = await self._outcome(request, ticket, receive)
        elif request.topic and request.method == "HEAD":
            answer = await self._head_answer(request, ticket, receive)
        else:
            answer = await self._other_answer(request, scope["path"], ticket, receive)

        if answer.status != 200:
            if header := HEADERS_BY_STATUS.get(answer.status):
                headers.append(header)
            if answer.status == 401:
                headers.append(challenge_for(request))
            if ticket.is_uploading and "expect" in request.headers:
                headers.append((b"connection", b"close"))  # The body may or may not follow.
            elif ticket.is_uploading and _is_last_on_connection(request, scope):
                await _discard_body(receive)
        headers.append((b"content-type", answer.media_type))
        headers.append((b"content-length", b"%d" % len(answer.body)))
        await send({"type": "http.response.start", "status": answer.status, "headers": headers})
        await send({"type": "http.response.body", "body": answer.body})

    async def _head_answer(self, request: Request, ticket: Ticket, receive: Receive) -> Answer:
        """Answer a sender that checks its address. It loses no data, so no refusal is counted."""
        try:
            with ticket:
                await self._admit(request, ticket, receive)
        except Refusal as refusal:
            return _refused(refusal)
        return Answer(200, b"")

    async def _other_answer(
        self, request: Request, path: str, ticket: Ticket, receive: Receive
    ) -> Answer:
        """Answer load balancers, scanners, and senders with a wrong address or method."""
        if path == "/health" and request.method in ("GET", "HEAD"):
            if self.sender is None:
                return _refused(not_accepting())
            if self.is_cut_off:
                return _refused(Refusal(503, "cluster", "the input can't write to its cluster"))
            return Answer(200, b'{"status":"ok"}\n')
        # After a redirect, many senders repeat a POST as a GET.
        is_redirected = request.method == "GET" and request.topic in self._topics
        if request.method in SENDING_METHODS or is_redirected:
            with suppress(Refusal), ticket:
                self.rules.access.check(request)
                await self._check_signature(request, ticket, receive)
        status = 405 if request.topic else 404
        refusal = Refusal(status, "address", f"send records with POST to {self._address(request)}")
        if request.method in METHODS or request.is_proven:
            self.tally.note_refused(None, refusal, time.time(), is_lost=request.is_proven)
        return _refused(refusal)

    async def _check_signature(self, request: Request, ticket: Ticket, receive: Receive) -> None:
        """Find out whether a request that is refused anyway comes from a known sender."""
        _, splitter, verifier = self.rules
        if verifier is not None and verifier.is_claimed(request):
            with suppress(Refusal):
                body = await _read_body(request, ticket, receive)
                steps = splitter.verified(request, body, now_s=time.time(), reserve=ticket.reserve)
                await ticket.run(steps)

    def _address(self, request: Request) -> str:
        """Return where to send records. Only a known sender learns the names of the topics."""
        if not request.is_proven:
            return f"{TOPICS_PATH}TOPIC"
        topics = [request.topic] if request.topic in self._topics else sorted(self._topics)
        return " or ".join(TOPICS_PATH + each for each in topics[:NAMED_TOPICS_MAX])

    async def _outcome(self, request: Request, ticket: Ticket, receive: Receive) -> Answer:
        """Return the answer to a sender, and count it."""
        topic = request.topic if request.topic in self._topics else OTHER_TOPIC
        try:
            with ticket:
                return await self._accept(request, ticket, receive)
        except Refusal as error:
            # The traceback would keep the body until the next garbage collection.
            refusal = error.with_traceback(None)
            refusal.__context__ = None
            _, splitter, _ = self.rules
            refusal = splitter.with_advice(request, refusal)
        except Exception as error:
            is_ours = isinstance(error, ClientError | RaftlogError)
            # The text of another error may quote the body.
            known = error if is_ours else ClientError(f"unexpected {type(error).__name__}")
            self.tally.note_failure(topic, failure_of(explained(known, topic=topic)), time.time())
            error.__traceback__ = None  # This one would keep the records.
            refusal = unacknowledged()
        # Whoever knows neither a topic nor a secret is a scanner.
        is_stray = topic == OTHER_TOPIC and refusal.status in (401, 403)
        self.tally.note_refused(
            None if is_stray or refusal.reason == "paused" else topic,
            refusal,
            time.time(),
            is_lost=self.rules.is_lost(request, refusal),
        )
        return _refused(refusal)

    async def _admit(self, request: Request, ticket: Ticket, receive: Receive) -> Sender:
        """Raise the refusals that do not depend on the body."""
        access, _, verifier = self.rules
        if (sender := self.sender) is None:
            if verifier is not None and not verifier.retries:  # This 503 loses the event.
                await self._check_signature(request, ticket, receive)
            raise not_accepting()
        access.check(request)
        if request.topic not in self._topics:
            message = "this input has no such topic; correct the address, or give it that topic"
            await self._check_signature(request, ticket, receive)
            if request.is_proven:
                message += f"; it takes {self._address(request)}"
            raise Refusal(404, "topic", message)
        if request.topic in self.closed_topics:
            await self._check_signature(request, ticket, receive)
            raise Refusal(503, "schema", str(schema_error(request.topic)))
        return sender

    async def _accept(self, request: Request, ticket: Ticket, receive: Receive) -> Answer:
        access, splitter, _ = self.rules
        if request.method == "OPTIONS":
            access.check(request)
            return Answer(200, b"")
        sender = await self._admit(request, ticket, receive)
        if request.subpath and splitter.is_envelope(request):
            envelopes.check_subpath(request.subpath)

        body = await _read_body(request, ticket, receive)
        now_s = time.time()
        records = splitter.common_records(request, body)
        if records is None:
            steps = splitter.verified(request, body, now_s=now_s, reserve=ticket.reserve)
            body = await ticket.run(steps)
            records = await _split(request, body, splitter, sender, ticket)
        del body  # The records have their own copies.
        size_bytes = ticket.size_bytes + RECORD_BYTES * len(records)
        sent_count = min(len(records), PART_RECORDS_MAX)
        ticket.reserve(RECORD_BYTES * len(records) + SENT_RECORD_BYTES * sent_count)

        places: Places | None = [] if splitter.is_envelope(request) else None
        if records:
            await sender.send(request.topic, records, size_bytes, places)
            self.tally.note_accepted(request.topic, len(records), now_s)
        if places is not None:
            return await _offsets_answer(places)
        if request.media_type == "application/x-protobuf":  # OTLP's exporters decode the answer.
            return Answer(200, b"", b"application/x-protobuf")
        return _accepted(len(records))


@lru_cache(maxsize=128)
def _accepted(record_count: int) -> Answer:
    return Answer(200, b'{"records":%d}\n' % record_count)


def _request_of(scope: Mapping[str, Any]) -> Request:
    path = scope["path"]
    address = path[len(TOPICS_PATH) :] if path.startswith(TOPICS_PATH) else ""
    topic, _, subpath = address.partition("/")
    headers: dict[str, str] = {}
    for raw_name, raw_value in scope["headers"]:
        name = raw_name.decode("latin-1")
        value = raw_value.decode("latin-1")
        is_list = name in headers and name != "content-type"
        headers[name] = f"{headers[name]}, {value}" if is_list else value
    return Request(scope["method"], topic, headers, query_of(scope["query_string"]), subpath)


async def _read_body(request: Request, ticket: Ticket, receive: Receive) -> bytes:
    _check_size(int(request.headers.get("content-length", 0)))
    ticket.reserve(REQUEST_BYTES)
    body = io.BytesIO()
    while ticket.is_uploading:
        message = await receive()
        if message["type"] != "http.request":
            problem = "the sender has disconnected early, or its Content-Length is wrong"
            raise Refusal(400, "upload", problem)
        ticket.heard_s = time.monotonic()
        ticket.is_uploading = message["more_body"]
        _check_size(body.tell() + len(message["body"]))
        ticket.reserve(body.write(message["body"]))
    return body.getvalue()


async def _split(
    request: Request, body: bytes, splitter: Splitter, sender: Sender, ticket: Ticket
) -> list[Record]:
    """Split a body, but give up at a record that is too large. Parsing it can take seconds."""
    split = partial(splitter.records, request, body, reserve=ticket.reserve)
    if len(body) <= SMALL_BYTES:
        return await ticket.run(split())
    record_bytes_max = await sender.record_bytes_max(request.topic)
    try:
        return await ticket.run(split(record_bytes_max=record_bytes_max))
    except LargeRecord as large:
        number = large.number
    await sender.check_size(request.topic, number, int(record_bytes_max) + 1)
    return await ticket.run(split())  # The limit has just been raised.


def _check_size(size_bytes: int) -> None:
    if size_bytes > BODY_BYTES_MAX:
        raise too_large(f"the body has more than {BODY_BYTES_MAX >> 20} MiB; send smaller batches")


def _is_last_on_connection(request: Request, scope: Mapping[str, Any]) -> bool:
    asks_to_close = "close" in request.headers.get("connection", "").lower()
    return asks_to_close or scope["http_version"] == "1.0"


async def _discard_body(receive: Receive) -> None:
    """Closing a connection with unread data resets it, and the sender would lose the answer."""
    with suppress(TimeoutError):
        async with asyncio.timeout(DISCARD_S_MAX):
            while (await receive()).get("more_body"):
                pass


async def _offsets_answer(places: Places) -> Answer:
    parts = []
    for start in range(0, len(places), PLACES_PER_STEP):
        if start:
            await asyncio.sleep(0)
        offsets = [
            {"partition": partition, "offset": offset, "error_code": None, "error": None}
            for partition, offset in places[start : start + PLACES_PER_STEP]
        ]
        parts.append(msgspec.json.encode(offsets)[1:-1])
    body = b'{"offsets":[%s],"key_schema_id":null,"value_schema_id":null}\n' % b",".join(parts)
    return Answer(200, body, b"application/vnd.kafka.v2+json")


def _refused(refusal: Refusal) -> Answer:
    fields = {"error_code": refusal.status, "reason": refusal.reason, "message": str(refusal)}
    return Answer(refusal.status, msgspec.json.encode(fields) + b"\n")
