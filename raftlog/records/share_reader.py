"""Reads records as a member of a share group: each record goes to one member, which acknowledges it."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Sequence
from typing import Final

from raftlog.client.errors import ClientError
from raftlog.client.session import Session

from .reader import POLL_S, Events, consumed
from .text import Consumed

ACCEPT: Final = "accept"
RELEASE: Final = "release"
REJECT: Final = "reject"
JOIN_S_MAX: Final = 15.0  # The longest wait for the first records.


class ShareReader:
    """A member of a share group. Call `close` at the end."""

    def __init__(self, session: Session, topics: Sequence[str], group: str, *, events: Events, decode: Callable[[Consumed], Consumed] | None) -> None:
        self._session, self._topics, self._group, self._events, self._decode = session, topics, group, events, decode
        self._consumer = session.share_consumer(**{"group.id": group, "share.acknowledgement.mode": "explicit"})

    def close(self) -> None:
        """Leave the group. Records that were not acknowledged go to other members."""
        self._consumer.close()

    def records(self, *, answer: str, count: int | None = None, follow: bool = False) -> Generator[Consumed]:
        """Yield records, and acknowledge them with `answer` after `Events.flush`. Without `follow`, end when no more come. Raises ClientError."""
        from confluent_kafka import AcknowledgeType, KafkaException, Message

        kind = {ACCEPT: AcknowledgeType.ACCEPT, RELEASE: AcknowledgeType.RELEASE, REJECT: AcknowledgeType.REJECT}[answer]
        consumer, timeout_s = self._consumer, self._session.timeout_s
        yielded = 0
        quiet_since_s, quiet_s_max = time.monotonic(), JOIN_S_MAX

        def settle(messages: Sequence[Message], handled: int) -> None:
            self._events.flush()
            for place, message in enumerate(messages):
                consumer.acknowledge(message, kind if place < handled else AcknowledgeType.RELEASE)
            consumer.commit_sync(timeout_s)

        try:
            consumer.subscribe(list(self._topics))
            while (count is None or yielded < count) and (follow or time.monotonic() - quiet_since_s < quiet_s_max):
                self._events.polling()
                messages = list(consumer.poll(POLL_S))
                if not messages:
                    continue
                wanted = len(messages) if count is None else count - yielded
                handled = 0
                try:
                    for message in messages[:wanted]:
                        if (error := message.error()) is not None:
                            raise ClientError(f"{message.topic() or self._group}: {error.str()}")
                        record = consumed(message)
                        yield record if self._decode is None else self._decode(record)
                        handled += 1
                except GeneratorExit:  # The caller has stopped early.
                    settle(messages, handled)
                    raise
                settle(messages, handled)
                yielded += handled
                quiet_since_s, quiet_s_max = time.monotonic(), timeout_s
        except KafkaException as error:
            raise ClientError(f"group {self._group}: {error.args[0].str()}") from None
