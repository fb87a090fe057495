"""The steps of `Admin.produce` and `raftlog produce`.

1. `ProduceOptions` checks the arguments, without a connection.
2. With a registry, `ProduceOptions.encode` converts the records. Without one,
   `ProduceOptions.plain_check` keeps the text of a file out of a topic with a schema.
3. `ProduceOptions.open_producer` and `ProduceOptions.open_sender` connect a `Sender`.

The callers differ in where the records come from, and in how they report the outcome. Only the
command creates a missing topic.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftlog.base.text.shell import shell_command
from raftlog.base.text.spelling import Spelling, as_option
from raftlog.clients.admin.arguments import one_name, whole_number
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.session import Session

from .delivery_problems import Refusal
from .librdkafka_producer.expiry import expiry_configs
from .librdkafka_producer.ignored_properties import warn_for_producer
from .librdkafka_producer.partitioners import choose_partitioner
from .librdkafka_producer.producers import COMPRESSIONS, open_producer, settings_for
from .librdkafka_producer.recent_records import Recent
from .librdkafka_producer.sender import Sender, TransactionalSender
from .schemas.plain_values import registry_of_topic, without_decoded, without_plain_values
from .text.record_types import Record
from .text.rejects import RefusedLines, Rejects

if TYPE_CHECKING:
    from confluent_kafka import KafkaError

    from raftlog.clients.records.librdkafka_producer.connection_watch import WatchedProducer

    from .schemas.registry import SchemaRegistry

type PlainCheck = Callable[[Iterable[Record]], Iterator[Record]]


@dataclass(frozen=True, kw_only=True)
class ProduceOptions:
    """How to send records. `Admin.produce` describes the fields."""

    spell: Spelling
    topic: str
    compression: str = "none"
    acks: str | int = "all"
    partitioner: str | None = None
    transactional_id: str | None = None
    transaction_size: int | None = None
    delivery_timeout_s: float
    registry: str | None = None
    schema: Path | None = None
    has_rejects: bool = False
    allows_plain: bool = False  # Plain text is sent even if the topic has a schema.

    def check(self, session: Session) -> None:
        """Raise InvalidArgument if a field has a wrong value, or contradicts another one."""
        spell = self.spell
        # Compare the `repr`, because True and 1.0 are equal to 1.
        if repr(self.acks) not in ("'all'", "1", "0"):
            raise InvalidArgument(f'{spell("acks")} must be "all", 1 or 0, not {self.acks!r}')
        if self.compression not in COMPRESSIONS:
            raise InvalidArgument(
                f"{spell('compression')} must be one of {', '.join(COMPRESSIONS)}, "
                f"not {self.compression!r}"
            )
        if self.registry is not None:
            one_name(self.registry, "registry")
        if self.schema is not None and self.registry is None:
            raise InvalidArgument(f"{spell('schema')} needs {spell('registry')}")
        self._check_transaction()
        choose_partitioner(self.partitioner, session.properties)

    def _check_transaction(self) -> None:
        size_name = self.spell("transaction_size")
        id_name = self.spell("transactional_id")
        if self.transaction_size is not None:
            whole_number(self.transaction_size, size_name, minimum=1)
            if self.transactional_id is None:
                raise InvalidArgument(f"{size_name} needs {id_name}")
        if self.transactional_id is None:
            return
        if not one_name(self.transactional_id, "transactional id"):
            raise InvalidArgument("the transactional id must not be empty")
        if self.acks != "all":
            raise InvalidArgument(f'{id_name} needs {self.spell("acks")} "all"')
        if self.has_rejects:
            raise InvalidArgument(
                f"{self.spell('rejects')} and {id_name} exclude each other: "
                "a transaction is sent as a whole, or not at all"
            )

    def encode(
        self,
        records: Iterable[Record],
        registry: SchemaRegistry,
        *,
        original: str,
        rejects: RefusedLines | None,
        note: Callable[[str], None],
        warn: Callable[[str], None],
    ) -> Iterator[Record]:
        """Return the records, encoded with their schemas. See `SchemaRegistry.encode`."""
        return registry.encode(
            records,
            self.topic,
            self.schema,
            None if rejects is None else rejects.add,
            argument="--schema " if self.spell is as_option else "schema=",
            original=original,
            note=note,
            warn=warn,
        )

    def check_own_times(self, session: Session) -> None:
        """Raise ClientError if the topic would replace the times that the records are sent with."""
        if expiry_configs(session, self.topic).get("message.timestamp.type") == "LogAppendTime":
            setting = "message.timestamp.type=CreateTime"
            fix = shell_command("raftlog", "topics", "alter", "-c", setting, names=[self.topic])
            raise ClientError(
                f"{self.spell('timestamp_field')} would have no effect, because {self.topic} gives "
                f"each record the time of its arrival; run `{fix}`"
            )

    def plain_check(
        self, session: Session, recent: Callable[[], Recent], *, is_json_lines: bool
    ) -> PlainCheck:
        """Return a filter that raises ClientError at plain text that should have a schema.

        That is so if the topic has a schema, or if JSON lines say that their original has one.
        """
        if self.registry is not None or self.allows_plain:
            return iter
        registry = registry_of_topic(session, self.topic, recent)

        def checked(records: Iterable[Record]) -> Iterator[Record]:
            if registry is not None:
                records = without_plain_values(records, self.topic, registry, self.spell)
            return without_decoded(records, self.spell) if is_json_lines else iter(records)

        return checked

    @property
    def producer_settings(self) -> object:
        """The fields that `open_producer` uses."""
        return (
            self.acks,
            self.compression,
            self.delivery_timeout_s,
            self.transactional_id,
            self.partitioner,
        )

    def open_producer(
        self,
        session: Session,
        *,
        warn: Callable[[str], None],
        lingers: bool = True,
        batch_bytes_max: int,
        needs_offsets: bool = True,
    ) -> WatchedProducer:
        """Return a producer. `warn` gets the client properties that it ignores.

        Without `needs_offsets`, it is faster, but must serve only one sender.
        """
        settings = self.settings(session, lingers=lingers, batch_bytes_max=batch_bytes_max)
        warn_for_producer(session.properties, settings, warn)
        # A rejects file needs the order of the reports, and a commit needs their count at once.
        settings["delivery.report.only.error"] = not (
            needs_offsets or self.has_rejects or self.transactional_id is not None
        )
        return open_producer(session, settings)

    def settings(
        self, session: Session, *, lingers: bool = True, batch_bytes_max: int = 0
    ) -> dict[str, Any]:
        """Return these options as settings of librdkafka."""
        return settings_for(
            session,
            acks=str(self.acks),
            compression=self.compression,
            delivery_timeout_s=self.delivery_timeout_s,
            transactional_id=self.transactional_id,
            lingers=lingers,
            batch_bytes_max=batch_bytes_max,
            partitioner=self.partitioner,
        )

    def open_sender(
        self,
        session: Session,
        producer: WatchedProducer,
        *,
        rejects: Rejects | None,
        warn: Callable[[str], None],
        advise: Callable[[KafkaError, Refusal], str] = lambda error, refusal: refusal.reason,
    ) -> Sender:
        """Return a sender. Raises ClientError if the cluster refuses a transactional producer."""
        if self.transactional_id is None:
            return Sender(
                session,
                producer,
                self.topic,
                acks=str(self.acks),
                rejects=rejects,
                warn=warn,
                advise=advise,
            )
        return TransactionalSender(
            session,
            producer,
            self.topic,
            size=self.transaction_size,
            timeout_s=self.delivery_timeout_s,
            warn=warn,
            advise=advise,
        )


def with_original_topic(records: Iterable[Record]) -> tuple[str, Iterator[Record]]:
    """Return the topic that the first record was read from, or an empty string, and all records.

    A mirror of that topic gets its schemas.
    """
    rest = iter(records)
    first = list(islice(rest, 1))
    original = first[0].source if first else ""
    return original, chain(first, rest)
