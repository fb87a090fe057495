"""The results of `Admin.scrub` and `Admin.accept_loss`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftlog.base.protocol.scrub_report import OpenDamage, Repair

REPAIRING: Final = "repairing"
NO_COPY: Final = "no copy"
COMPACTED_LOSS: Final = (
    "In a compacted topic, each replica keeps the records that it has. "
    "An older value of a key, or a deleted key, may come back, and replicas may differ."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Damage:
    """Damage on one broker. Fields that do not apply are None. `end_offset` is exclusive.

    `state` is `repaired` (the records are intact again), `rebuilt` (a file was derived from the
    others), `lost` (the loss was accepted), `repairing` or `no copy`. `obstacle` says why a repair
    has not ended. `needs_whole_copy` is True if only a replica without any damage can repair the
    log, as in a compacted topic.
    """

    broker: int
    state: str
    reason: str
    topic: str | None = None
    partition: int | None = None
    start_offset: int | None = None
    end_offset: int | None = None
    path: str | None = None
    obstacle: str | None = None
    needs_whole_copy: bool = False

    @property
    def is_open(self) -> bool:
        """True while the broker does not serve these offsets."""
        return self.state in (REPAIRING, NO_COPY)


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerScrub:
    """The scrub of one broker. `error` says why it is not complete.

    `unlisted_count` counts the damage that did not fit into the broker's report. Its log has all.
    """

    broker: int
    checked_bytes: int = 0
    damage: tuple[Damage, ...] = ()
    unlisted_count: int = 0
    error: str | None = None


@dataclass(frozen=True, slots=True)
class Scrub:
    """The result of a scrub, for each broker."""

    brokers: tuple[BrokerScrub, ...]

    @property
    def damage(self) -> tuple[Damage, ...]:
        """What was repaired during the scrub, and what is still damaged."""
        return tuple(found for broker in self.brokers for found in broker.damage)

    @property
    def is_intact(self) -> bool:
        """True if each broker was scrubbed, and no damage is left."""
        has_failed = any(broker.error is not None for broker in self.brokers)
        return not has_failed and not any(found.is_open for found in self.damage)


@dataclass(frozen=True, slots=True)
class Loss:
    """The damaged offsets that `accept_loss` gives up.

    `doubts` are the reasons why an intact replica may still exist.
    """

    damage: tuple[Damage, ...]
    doubts: tuple[str, ...]


def of_repair(broker: int, repair: Repair) -> Damage:
    has_offsets = repair.start_offset >= 0
    return Damage(
        broker=broker,
        state=repair.outcome,
        reason=repair.reason,
        topic=repair.topic or None,
        partition=repair.partition if repair.topic else None,
        start_offset=repair.start_offset if has_offsets else None,
        end_offset=repair.end_offset if has_offsets else None,
        path=repair.path,
    )


def of_open_damage(broker: int, found: OpenDamage) -> Damage:
    return Damage(
        broker=broker,
        state=NO_COPY if found.has_no_copy else REPAIRING,
        reason=found.reason,
        topic=found.topic,
        partition=found.partition,
        start_offset=found.start_offset,
        end_offset=found.end_offset,
        obstacle=found.obstacle or None,
        needs_whole_copy=found.needs_whole_copy,
    )
