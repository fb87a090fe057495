"""A transcript: the requests of clients and their responses, in order.

It can be read, saved, loaded and replayed.

    print(cluster.transcript())
    cluster.transcript().save("failed.jsonl")

    for difference in Transcript.load("failed.jsonl").replay("localhost:9092"):
        print(difference)

The same in a shell, without an address to print it:

    python -m raftlog.testing.transcripts failed.jsonl localhost:9092

Passwords and tokens are never recorded. The saved file does contain the keys and values of all
records; the printed text shows only the number of records.
"""

from __future__ import annotations

import asyncio
import base64
import datetime
import json
import uuid
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import NO_UUID
from raftlog.base.protocol.apis import ApiKey, api_name
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.text.decoding import lines_of
from raftlog.clients.connection.login import ClientLogin
from raftlog.testing.transcripts.facts import facts_of, text_of
from raftlog.testing.transcripts.recording import Exchange
from raftlog.testing.transcripts.replay import Difference, replay

END_EXCHANGES: Final = 300
END_LINES: Final = 50
END_CHARACTERS: Final = 200  # The part of each line that `end` shows.
FORMAT: Final = "raftlog transcript 1"


@dataclass(slots=True)
class _Line:
    """A line of a transcript: `count` equal exchanges in a row on one connection."""

    first: Exchange
    text: str
    count: int = 1

    def __str__(self) -> str:
        exchange = self.first
        at = datetime.datetime.fromtimestamp(exchange.at_s).strftime("%H:%M:%S.%f")[:-3]
        if self.count > 1:
            suffix = f" ({self.count} times)"
        elif exchange.took_ms:
            suffix = f" ({exchange.took_ms} ms)"
        else:
            suffix = ""
        return f"{at}  {exchange.client_id or ''}#{exchange.connection}  {self.text}{suffix}"


class Transcript:
    """The recorded exchanges.

    `str()` returns one line for each. `forgotten` is the number of earlier ones that were not kept.
    """

    def __init__(self, exchanges: Sequence[Exchange], *, forgotten: int = 0) -> None:
        self.exchanges = exchanges
        self.forgotten = forgotten

    def __str__(self) -> str:
        return "\n".join(self.lines())

    def end(self) -> str:
        """Return the last lines, for the report of a failed test."""
        return "\n".join(
            line[:END_CHARACTERS]
            for line in deque(self._lines(self.exchanges[-END_EXCHANGES:]), END_LINES)
        )

    def lines(self) -> Iterator[str]:
        """Yield a line for each request with its response.

        Equal ones that follow each other on a connection share a line.
        """
        if self.forgotten:
            yield f"({self.forgotten} earlier requests are not recorded any more)"
        yield from self._lines(self.exchanges)

    def _lines(self, exchanges: Sequence[Exchange]) -> Iterator[str]:
        names = self.topic_names()
        lines: list[_Line] = []
        last_lines: dict[int, _Line] = {}  # By connection.
        for exchange in exchanges:
            text = _describe(exchange, names)
            last = last_lines.get(exchange.connection)
            if last is not None and last.text == text:
                last.count += 1
            else:
                line = _Line(exchange, text)
                last_lines[exchange.connection] = line
                lines.append(line)
        yield from map(str, lines)

    def replay(
        self, bootstrap_servers: str, *, client_settings: Mapping[str, Any] | None = None
    ) -> list[Difference]:
        """Send the same requests to another cluster, and return the responses that differ.

        Args:
            bootstrap_servers: The cluster. It should have no topics or groups with the same names.
            client_settings: How to log in, with the names of Kafka's Java client or of librdkafka.

        Raises:
            RaftlogError: The cluster can't be reached.
        """
        settings = {name: str(value) for name, value in (client_settings or {}).items()}
        login = ClientLogin(settings).for_peers()
        with ThreadPoolExecutor(1) as thread:  # The caller's thread may have an event loop.
            return thread.submit(
                asyncio.run, replay(self.exchanges, self.topic_names(), bootstrap_servers, login)
            ).result()

    def topic_names(self) -> Mapping[uuid.UUID, str]:
        """Return the names of topics by their ids, as the responses tell them."""
        names: dict[uuid.UUID, str] = {}
        for exchange in self.exchanges:
            if exchange.api_key in (
                ApiKey.METADATA,
                ApiKey.CREATE_TOPICS,
                ApiKey.DESCRIBE_TOPIC_PARTITIONS,
            ):
                response = exchange.decoded_response()
                for topic in () if response is None else response.topics:
                    if topic.name and topic.topic_id != NO_UUID:  # Old versions have no ids.
                        names[topic.topic_id] = topic.name
        return names

    def save(self, path: str | Path) -> None:
        """Write the transcript to a file, as lines of JSON."""
        with open(path, "w", encoding="utf-8") as file:
            print(json.dumps({"format": FORMAT, "forgotten": self.forgotten}), file=file)
            for exchange in self.exchanges:
                fields = {name: _to_json(getattr(exchange, name)) for name in Exchange.__slots__}
                print(json.dumps({"api": api_name(exchange.api_key), **fields}), file=file)

    @classmethod
    def load(cls, path: str | Path) -> Self:
        """Read a saved transcript.

        Raises:
            RaftlogError: The file is not a transcript of this version of raftlog.
            OSError: The file can't be read.
        """
        try:
            with open(path, "rb") as file:
                lines = lines_of(file)
                header = json.loads(next(lines, b"{}"))
                if header.get("format") != FORMAT:
                    raise ValueError
                return cls(
                    [_from_json(json.loads(line)) for line in lines if line.strip()],
                    forgotten=header["forgotten"],
                )
        except ValueError, KeyError, TypeError, AttributeError:
            raise RaftlogError(f"{path} is not a transcript of this version of raftlog") from None


def _describe(exchange: Exchange, names: Mapping[uuid.UUID, str]) -> str:
    name = api_name(exchange.api_key)
    fault = f" [{exchange.fault}]" if exchange.fault else ""
    if exchange.request is None:
        return f"{name} v{exchange.api_version}: not recorded{fault}"
    try:
        asked = text_of(facts_of(exchange.decoded_request(), names))
    except MalformedFrame as error:
        return f"{name} {error}"
    response = exchange.decoded_response()
    answer = "no response" if response is None else text_of(facts_of(response, names)) or "ok"
    return " ".join(part for part in (name, asked, "→", answer) if part) + fault


def _to_json(value: object) -> object:
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value


def _from_json(fields: dict[str, Any]) -> Exchange:
    del fields["api"]
    for name in ("request", "response"):
        if fields[name] is not None:
            fields[name] = base64.b64decode(fields[name])
    return Exchange(**fields)
