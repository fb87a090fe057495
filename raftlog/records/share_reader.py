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
LOCK_S_MIN: Final = 1.0  # No group has shorter locks.


class ShareReader:
    """A member of a share group. Call `close` at the end."""

    def __init__(self, session: Session, topics: Sequence[str], group: str, *, events: Events, decode: Callable[[Consumed], Consumed] | None) -> None:
        self._session, self._topics, self._group, self._events, self._decode = session, topics, group, events, decode
        self._consumer = session.share_consumer(**{"group.id": group, "share.acknowledgement.mode": "explicit"})

    def close(self) -> None:
        """Leave the group. Records that were not acknowledged go to other members."""
        self._consumer.close()

    def records(self, *, answer: str, count: int | None = None, follow: bool = False, may_repeat: bool = True) -> Generator[Consumed]:
        """Yield records, and acknowledge them with `answer` after `Events.flush`. Without `follow`, end when no more come. Raises ClientError.

        Unless `may_repeat`, it ends after it has released one fetch: more rounds would use up the record's deliveries.
        """
        from confluent_kafka import AcknowledgeType, KafkaError, KafkaException, Message

        kind = {ACCEPT: AcknowledgeType.ACCEPT, RELEASE: AcknowledgeType.RELEASE, REJECT: AcknowledgeType.REJECT}[answer]
        consumer, timeout_s = self._consumer, self._session.timeout_s
        yielded = 0
        quiet_since_s, quiet_s_max = time.monotonic(), JOIN_S_MAX

        def settle(messages: Sequence[Message], handled: int) -> bool:
            """Return False if the broker no longer had the records locked for this member."""
            self._events.flush()
            for place, message in enumerate(messages):
                consumer.acknowledge(message, kind if place < handled else AcknowledgeType.RELEASE)
            errors = consumer.commit_sync(timeout_s).values()
            return not any(error is not None and error.args[0].code() == KafkaError.INVALID_RECORD_STATE for error in errors)

        try:
            consumer.subscribe(list(self._topics))
            while (count is None or yielded < count) and (follow or time.monotonic() - quiet_since_s < quiet_s_max):
                self._events.polling()
                messages = list(consumer.poll(POLL_S))
                if not messages:
                    continue
                wanted = len(messages) if count is None else count - yielded
                handled, polled_s = 0, time.monotonic()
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
                if not settle(messages, handled) and (busy_s := time.monotonic() - polled_s) >= LOCK_S_MIN:  # A new leader has no locks either.
                    self._events.too_slow(
                        f"group {self._group}: {len(messages)} records of one fetch took {busy_s:.0f} s, and their locks ran out, so they are "
                        "delivered again. Raise the group's share.record.lock.duration.ms, or lower share.partition.max.record.locks"
                    )
                if answer == RELEASE and not may_repeat:
                    return
                yielded += handled
                quiet_since_s, quiet_s_max = time.monotonic(), timeout_s
        except KafkaException as error:
            raise ClientError(f"group {self._group}: {error.args[0].str()}") from None
