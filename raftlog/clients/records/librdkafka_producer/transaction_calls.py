"""Waits for librdkafka's transaction calls, and finds their errors."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftlog.base.system.clocks import monotonic_s

if TYPE_CHECKING:
    from confluent_kafka import KafkaError

STEP_S: Final = 0.5  # Python handles no signal during a call of librdkafka.


def finish(
    step: Callable[[float], object],
    timeout_s: float,
    on_wait: Callable[[float], object] = lambda _waited_s: None,
) -> None:
    """Wait for a call such as `commit_transaction`, which continues after each timeout."""
    from confluent_kafka import KafkaException

    started_s = monotonic_s()
    while True:
        try:
            step(STEP_S)
            return
        except KafkaException as error:
            cause = error.args[0]
            # After a timeout, the code may be that of the last attempt, such as a loading
            # coordinator.
            may_continue = cause.retriable() or cause.code() == cause._TIMED_OUT
            if not may_continue or monotonic_s() - started_s >= timeout_s:
                raise
        on_wait(monotonic_s() - started_s)


def kafka_error_of(error: BaseException | None) -> KafkaError | None:
    """Return the error of librdkafka in an exception, or None if it is another exception."""
    from confluent_kafka import KafkaException

    # confluent-kafka wraps a fatal error in a SystemError if a callback runs after it.
    while isinstance(error, SystemError):
        error = error.__cause__
    return error.args[0] if isinstance(error, KafkaException) else None
