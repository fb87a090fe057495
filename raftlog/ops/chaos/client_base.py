"""What all clients of a chaos run share.

Each runs in a process of its own, with its Spec as JSON: `raftlog chaos client SPEC`.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from typing import Any, Final

from .history import IDS_PER_PROCESS, Recorder
from .tuning import Settings

OUTSTANDING_MAX: Final = 400  # Writes of one producer that wait for an answer.
FLUSH_TIMEOUT_S: Final = 12.0
POLL_RECORDS_MAX: Final = 500
FINAL_TIMEOUT_S: Final = 90.0
EXIT_INCOMPLETE: Final = 1
# A copier mirrors the topic in transactions.
COPIER: Final = "copier"
# This role runs after the faults, and ends when the whole topic is mirrored.
LAST_COPIER: Final = "last-copier"
COPY_TIMEOUT_S: Final = 30.0  # The limit for one step of a transaction.
COPY_PAUSE_S: Final = 0.3  # After an error.
STOP_POLL_S: Final = 0.05
GIVEN_UP_SHARE: Final = 0.1  # Share of the transactions that a copier aborts on purpose.


@dataclass(frozen=True, slots=True)
class Spec:
    """The role and settings of one client.

    `number` is unique in a run; the client derives its operation ids and values from it.
    """

    role: str  # producer, poller, follower-reader, member, observer, copier, last-copier, final
    library: str  # librdkafka, aiokafka
    name: str
    rate_per_s: float = 0.0  # Only producers use it.
    number: int = 0
    bootstrap_servers: str = ""
    topic: str = ""
    partitions: int = 0
    history: str = ""
    group: str = "chaos-readers"
    acks: str = "all"
    idempotent: bool = True
    protocol: str = "classic"  # The group protocol: classic or consumer.
    rack: str = ""  # Only a follower-reader has a rack.
    is_tuned: bool = True
    expects_loss: bool = False
    record_bytes: int = 0

    def encode(self, value: int) -> bytes:
        """Return a producer's record: the number, padded with spaces."""
        return str(value).encode().ljust(self.record_bytes)

    def tuned(self, settings: Settings) -> dict[str, Any]:
        """Return these settings of `tuning`, or none if the client runs with its defaults."""
        return dict(settings) if self.is_tuned else {}

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    def partition_name(self, partition: int) -> str:
        return f"{self.topic}-{partition}"

    @property
    def copy_topic(self) -> str:
        """The topic to which a copier mirrors the records."""
        return copy_topic(self.topic, self.library)

    @property
    def transactional_id(self) -> str:
        """The id that a client shares with its replacements, so that they fence it."""
        return f"{self.topic}-{self.name.partition('.')[0]}"


def copy_topic(topic: str, library: str) -> str:
    return f"{topic}-by-{library}"


def copy_fields(
    spec: Spec, partition: int, offset: int, *, value: int, transaction: int
) -> dict[str, Any]:
    """Return the history's fields for the send of a mirrored record.

    Each send has a value of its own, because a record may be mirrored again after an abort.
    """
    return {
        "partition": f"{spec.copy_topic}-{partition}",
        "value": value,
        "copy_of": [spec.partition_name(partition), offset],
        "transaction": transaction,
        "ordered": True,
        "idempotent": True,
    }


class Stop:
    """A flag that is true after SIGTERM. Creating it installs the signal handlers."""

    def __init__(self) -> None:
        self._is_set = False
        signal.signal(signal.SIGTERM, self._set)
        signal.signal(signal.SIGINT, signal.SIG_IGN)

    def __bool__(self) -> bool:
        return self._is_set

    def sleep(self, seconds: float) -> None:
        """Return after this time, or sooner after SIGTERM."""
        end_s = time.monotonic() + seconds
        while not self._is_set and (left_s := end_s - time.monotonic()) > 0:
            time.sleep(min(left_s, STOP_POLL_S))

    def _set(self, *_: object) -> None:
        # Not a threading.Event: if its `wait` is interrupted at the wrong moment, `set` waits
        # forever.
        self._is_set = True


def note(spec: Spec, text: str) -> None:
    """Write a line to the log of the clients."""
    print(f"{time.monotonic_ns()} {spec.name}: {text}", file=sys.stderr, flush=True)


def unique_values(spec: Spec) -> Iterator[int]:
    """Return the values that a client sends. No other client of the run has any of them."""
    return iter(range(spec.number * IDS_PER_PROCESS, (spec.number + 1) * IDS_PER_PROCESS))


def generations(spec: Spec, stop: Stop) -> Iterator[Recorder]:
    """Yield a recorder for each new producer of a client, until SIGTERM.

    The order of writes is checked per process, and a new producer id has an order of its own.
    """
    generation = 0
    while not stop:
        generation += 1
        yield Recorder(
            spec.history, process=f"{spec.name}/{generation}", number=spec.number + generation - 1
        )
