"""The headers of a dead letter. Clusters store them: never change one.

KIP-1191 defines those that say where the job was. raftlog adds the job's own headers, and the
failure that its worker has reported.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftlog.base.ids import Offset, TopicPartition
from raftlog.base.text.passwords import without_passwords

PREFIX: Final = "__dlq.errors."
# A retried or forwarded job has headers with PREFIX itself. They must not pass for the letter's.
ESCAPE: Final = f"{PREFIX}job."
REJECTED: Final = "Offset rejected by client."  # The texts of Kafka.
TOO_MANY_DELIVERIES: Final = "Offset delivery count exceeded the threshold."
EXCEPTION_CHARS_MAX: Final = 1000
HOST_CHARS_MAX: Final = 255

type Header = tuple[str, bytes | None]


class Failure(NamedTuple):
    """Why and where the last attempt of a job has failed. Both are empty if that is unknown."""

    exception: str = ""
    host: str = ""

    def shortened(self) -> Failure:
        return Failure(self.exception[:EXCEPTION_CHARS_MAX], self.host[:HOST_CHARS_MAX])


NO_FAILURE: Final = Failure()


def letter_headers(
    own: Iterable[Header],
    *,
    origin: TopicPartition,
    offset: Offset,
    group: str,
    deliveries: int,
    is_rejected: bool,
    failure: Failure,
) -> tuple[Header, ...]:
    """Return the headers of the letter for a job that has the headers `own`."""
    texts = {
        "topic": origin.topic,
        "partition": str(origin.partition),
        "offset": str(offset),
        "group": group,
        "delivery.count": str(deliveries),
        "message": REJECTED if is_rejected else TOO_MANY_DELIVERIES,
        "exception": failure.exception,
        "host": failure.host,
    }
    return (
        *((PREFIX + name, text.encode()) for name, text in texts.items() if text),
        *((ESCAPE + name if name.startswith(PREFIX) else name, value) for name, value in own),
    )


def job_headers(headers: Iterable[Header]) -> list[Header]:
    """Return the job's own headers, given those of its letter."""
    return [
        (name.removeprefix(ESCAPE), value)
        for name, value in headers
        if name.startswith(ESCAPE) or not name.startswith(PREFIX)
    ]


def failure_in(headers: Iterable[Header]) -> Failure:
    """Return the failure that the headers of a letter report."""
    texts = {name: value.decode(errors="replace") for name, value in headers if value}
    # Workers of earlier releases have stored passwords.
    exception = without_passwords(texts.get(f"{PREFIX}exception", ""))
    return Failure(exception, texts.get(f"{PREFIX}host", ""))
