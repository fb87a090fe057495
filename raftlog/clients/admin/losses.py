"""Gives up damaged offsets, for `Admin.accept_loss`.

Only offsets that `find_loss` has returned are given up, so a caller can show them first. The steps
are:

1. `find_loss` collects the damage, and the reasons why an intact replica may still exist.
2. `accept` stops if there is such a reason, unless it is forced.
3. If `_schemas` is damaged, it writes a record that keeps the lost schema ids from being reused.
4. For each replica, it checks that no more damage has appeared, tells the broker to give up the
   offsets, and checks that no damage is left.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from raftlog.base.ids import SCHEMAS_TOPIC, TopicPartition
from raftlog.base.protocol.batches import Compression
from raftlog.base.protocol.lost_schemas import loss_record
from raftlog.base.protocol.repair_requests import ScrubAction, is_covered
from raftlog.base.protocol.scrub_report import ScrubReport
from raftlog.base.system.clocks import wall_ms
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized, Unreachable

from .damage_results import REPAIRING, Damage, Loss, of_open_damage
from .queries.partitions import partitions_in
from .queries.records import PartitionClient
from .queries.scrubs import IS_DOWN, required_report, running_brokers, send_scrub

SCHEMAS: Final = TopicPartition(SCHEMAS_TOPIC, 0)
IDS_AT_RISK: Final = "new schemas may get the ids of lost ones, because _schemas can't be written"


def find_loss(brokers: Brokers, partitions: Sequence[TopicPartition]) -> Loss:
    """Return the open damage of these partitions. Raises ClientError."""
    chosen = set(partitions)
    metadata = brokers.retry(lambda: brokers.metadata(sorted({name.topic for name in chosen})))
    replicas = {
        name: state.replica_nodes
        for name, state in partitions_in(metadata.topics)
        if name in chosen
    }
    live = running_brokers(brokers)

    damage: list[Damage] = []
    broker_errors: dict[int, str] = {}
    doubts: list[str] = []
    for node_id in sorted({node_id for node_ids in replicas.values() for node_id in node_ids}):
        try:
            if node_id not in live:
                raise Unreachable(IS_DOWN)
            report = required_report(brokers, node_id)
        except NotAuthorized:
            raise
        except ClientError as error:
            broker_errors[node_id] = str(error)
            continue
        damage += [found for found in _open_damage(node_id, report) if _name_of(found) in chosen]
        if report.damage_count > len(report.damage):
            doubts.append(f"broker {node_id} has more damage than it can list")

    doubts += _doubts(damage, replicas, broker_errors)
    if not damage:
        doubts += [
            f"broker {node_id} can't be asked: {why}" for node_id, why in broker_errors.items()
        ]
    return Loss(tuple(damage), tuple(dict.fromkeys(doubts)))


def _doubts(
    damage: Sequence[Damage],
    replicas: Mapping[TopicPartition, Sequence[int]],
    broker_errors: Mapping[int, str],
) -> Iterator[str]:
    """Yield the reasons why the damage may still be repaired."""
    for found in damage:
        name = _name_of(found)
        silent = [node_id for node_id in replicas[name] if node_id in broker_errors]
        for node_id in silent:
            yield f"broker {node_id} may have a copy of {name}, but {broker_errors[node_id]}"
        if found.state == REPAIRING and not silent:
            obstacle = f": {found.obstacle}" if found.obstacle else ""
            yield f"broker {found.broker} is still trying to repair {name}{obstacle}"


def refuse_doubts(loss: Loss, *, force_option: str = "force=True") -> None:
    """Raise ClientError if an intact replica may still exist."""
    if loss.doubts:
        advice = f"If no copy will come back, use {force_option}"
        raise ClientError(f"nothing was given up: {'; '.join(loss.doubts)}. {advice}")


def accept(brokers: Brokers, loss: Loss, *, force: bool) -> None:
    """Let each damaged replica give up these offsets. Raises ClientError."""
    if not force:
        refuse_doubts(loss)
    has_schemas = any(_name_of(found) == SCHEMAS for found in loss.damage)
    # Do this first, because a registry assigns new ids as soon as it can read past the damage.
    problem = _skip_schema_ids(brokers) if has_schemas else None
    if problem is not None and not force:
        raise ClientError(
            f"nothing was given up: {IDS_AT_RISK}: {problem}. To give the records up anyway, "
            "force it"
        )
    _accept_on_brokers(brokers, loss)

    # Try the write again. It may have failed because followers were stuck at the damage.
    if problem is not None:
        problem = _skip_schema_ids(brokers)
    if problem is not None:
        raise ClientError(f"the records were given up, but {IDS_AT_RISK}: {problem}")


def _skip_schema_ids(brokers: Brokers) -> ClientError | None:
    """Tell the registries not to give out the lost ids again.

    Return why that has failed, or None.
    """
    record = loss_record(now_ms=wall_ms())
    try:
        PartitionClient(brokers, SCHEMAS).write([record], Compression.NONE)
    except ClientError as error:
        return error
    return None


def _accept_on_brokers(brokers: Brokers, loss: Loss) -> None:
    replicas = dict.fromkeys((found.broker, _name_of(found)) for found in loss.damage)
    for node_id, name in replicas:
        shown = [_offsets_of(found) for found in loss.damage if _name_of(found) == name]
        # Check this here, too: a broker of an earlier release ignores the offsets in the request.
        _refuse_unshown(_damage_of(brokers, node_id, name), shown)
        try:
            send_scrub(
                brokers,
                node_id,
                ScrubAction.ACCEPT_LOSS,
                topic=name.topic,
                partition=name.partition,
                shown=shown,
            )
        except Unreachable as error:
            raise ClientError(
                f"{error}; broker {node_id} may still be rewriting {name}: try again"
            ) from None
        if left := _damage_of(brokers, node_id, name):
            _refuse_unshown(left, shown)
            raise ClientError(
                f"{name} is still damaged on broker {node_id}: {left[0].obstacle or left[0].reason}"
            )


def _refuse_unshown(damage: Sequence[Damage], shown: Sequence[range]) -> None:
    """Raise ClientError for damage outside the offsets that the caller has seen."""
    for found in damage:
        if not is_covered(_offsets_of(found), shown):
            raise ClientError(
                f"broker {found.broker} has found more damage in {_name_of(found)} meanwhile: "
                "try again"
            )


def _damage_of(brokers: Brokers, node_id: int, name: TopicPartition) -> list[Damage]:
    report = required_report(brokers, node_id)
    return [found for found in _open_damage(node_id, report) if _name_of(found) == name]


def _open_damage(node_id: int, report: ScrubReport) -> list[Damage]:
    return [of_open_damage(node_id, found) for found in report.damage]


def _name_of(found: Damage) -> TopicPartition:
    assert found.topic is not None
    assert found.partition is not None
    return TopicPartition(found.topic, found.partition)


def _offsets_of(found: Damage) -> range:
    assert found.start_offset is not None
    assert found.end_offset is not None
    return range(found.start_offset, found.end_offset)
