"""Registration, heartbeats, fencing, controlled shutdown and unregistration of brokers.

A new registration is fenced. Once the broker has read the metadata log up to its registration, it
is unfenced and can lead partitions.

Invariant: a fenced broker leads no partition. So the records that move its leaderships and shrink
its ISRs precede the record that fences it, and the record that unfences it precedes its elections.
A fenced broker is in no ISR, except as the last member when the ELR feature is disabled.

Source: KIP-631, KIP-841, KIP-858; Kafka's ClusterControlManager and BrokerHeartbeatManager.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    BrokerIdNotRegistered,
    DuplicateBrokerRegistration,
    ErrorCode,
    InconsistentClusterId,
    InvalidRegistration,
    StaleBrokerEpoch,
    UnsupportedVersion,
)
from raftlog.base.ids import CORDON_OF_LEAVING, RESERVED_UUIDS_MAX, BrokerEpoch, NodeId, Offset
from raftlog.node.core.controller import archive, mirrors
from raftlog.node.core.controller.elections import (
    Witness,
    changes_with,
    changes_without,
)
from raftlog.node.core.decision import Deciding, Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import KRAFT_VERSION_FEATURE
from raftlog.node.core.metadata.image import Broker, MetadataImage

FENCE = 1
UNFENCE = -1


def check_broker_epoch(image: MetadataImage, node_id: NodeId, epoch: BrokerEpoch) -> Broker:
    """Return the registration of the broker.

    Raises StaleBrokerEpoch if it has another epoch or does not exist.
    """
    broker = image.brokers.get(node_id)
    if broker is None:
        raise StaleBrokerEpoch(f"No broker registration found for broker id {node_id}")
    if broker.epoch != epoch:
        raise StaleBrokerEpoch(
            f"Expected broker epoch {broker.epoch}, but got broker epoch {epoch}"
        )
    return broker


def decide_register(
    image: MetadataImage,
    request: Any,
    *,
    settings: Settings,
    cluster_id: str,
    next_offset: Offset,
    session_alive: bool,
    witness: Witness | None = None,
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide BrokerRegistration.

    A new process gets `next_offset`, the end of the metadata log, as its broker epoch. A process
    that registers again keeps its epoch, and stays fenced or unfenced.

    Raises:
        InconsistentClusterId: The broker belongs to another cluster.
        DuplicateBrokerRegistration: Another process with this id is alive (`session_alive`).
        InvalidRegistration: The log directories are invalid, or the broker lacks the archive.
        UnsupportedVersion: The broker does not support a feature level of the cluster.
    """
    if request.cluster_id != cluster_id:
        raise InconsistentClusterId(
            f"Expected cluster ID {cluster_id}, but got cluster ID {request.cluster_id}"
        )
    existing = image.brokers.get(request.broker_id)
    renewed = existing is not None and existing.incarnation_id == request.incarnation_id
    # A live session counts even without a registration: a process that was unregistered while it
    # ran will register again.
    if session_alive and not renewed and (existing is None or not existing.fenced):
        raise DuplicateBrokerRegistration("Another broker is registered with that broker id.")
    if request.is_migrating_zk_broker:
        raise BrokerIdNotRegistered("Controller does not support registering ZK brokers.")
    _check_directories(image, request)
    features = _checked_features(image, request)

    records: list[r.MetadataRecord] = []
    if existing is not None and renewed:
        epoch = existing.epoch
        fenced = existing.fenced
        in_controlled_shutdown = existing.in_controlled_shutdown
    else:
        # Unless the old process shut down cleanly, the new one may lack records that were not
        # flushed.
        was_stopped = existing is not None and request.previous_broker_epoch == existing.epoch
        records += yield from changes_without(
            image, settings, request.broker_id, is_unsafe=not was_stopped, witness=witness
        )
        epoch = max(next_offset, existing.epoch + 1 if existing else 0)
        fenced = True
        in_controlled_shutdown = False

    records.append(
        r.RegisterBrokerRecord(
            broker_id=request.broker_id,
            incarnation_id=request.incarnation_id,
            broker_epoch=epoch,
            end_points=_endpoints(request.listeners),
            features=features,
            rack=request.rack,
            fenced=fenced,
            in_controlled_shutdown=in_controlled_shutdown,
            log_dirs=tuple(request.log_dirs),
        )
    )
    records += archive.protect_metadata_topic(image, features)
    return Decision(records, {"error_code": ErrorCode.none, "broker_epoch": epoch})


def is_rival(image: MetadataImage, request: Any) -> bool:
    """True if a registration may come from a second process with the same broker id.

    That is the case if it shares no address with the registered process, and does not report a
    clean shutdown of that process.
    """
    existing = image.brokers.get(request.broker_id)
    if existing is None or request.previous_broker_epoch == existing.epoch:
        return False
    registered = {(endpoint.host, endpoint.port) for endpoint in existing.endpoints.values()}
    return registered.isdisjoint((listener.host, listener.port) for listener in request.listeners)


def _check_directories(image: MetadataImage, request: Any) -> None:
    directories = request.log_dirs
    if not directories:
        raise InvalidRegistration("No directories specified in request")
    if any(directory.int < RESERVED_UUIDS_MAX for directory in directories):
        raise InvalidRegistration("Reserved directory ID in request")
    if len(set(directories)) != len(directories):
        raise InvalidRegistration("Duplicate directory ID in request")
    for broker in image.brokers.values():
        for directory in directories:
            if broker.node_id != request.broker_id and directory in broker.directories:
                raise InvalidRegistration(
                    f"Broker {broker.node_id} is already registered with directory {directory}"
                )


def _endpoints(listeners: Any) -> tuple[r.RecordEndpoint, ...]:
    return tuple(
        r.RecordEndpoint(
            name=listener.name,
            host=listener.host,
            port=listener.port,
            security_protocol=listener.security_protocol,
        )
        for listener in listeners
    )


def _checked_features(image: MetadataImage, request: Any) -> tuple[r.RecordFeature, ...]:
    """Return the broker's features for its registration.

    Raises UnsupportedVersion if it does not support the cluster's levels.
    """
    ranges = {
        feature.name: (feature.min_supported_version, feature.max_supported_version)
        for feature in request.features
    }
    # A broker that does not name metadata.version only supports the first one.
    ranges.setdefault(r.METADATA_VERSION_FEATURE, (1, 1))
    for name, level in image.features.items():
        low, high = ranges.get(name, (0, 0))
        if not low <= level <= high:
            raise UnsupportedVersion(
                "Unable to register because the broker does not support finalized version "
                f"{level} of {name}. "
                f"The broker wants a version between {low} and {high}, inclusive."
            )
    for name, (low, _) in ranges.items():
        # A feature without a level has level 0. Only kraft.version may lack a level although
        # brokers require more.
        if (
            name not in image.features
            and low > 0
            and name not in (r.METADATA_VERSION_FEATURE, KRAFT_VERSION_FEATURE)
        ):
            raise UnsupportedVersion(
                "Unable to register because the broker does not support finalized "
                f"version 0 of {name}."
            )
    archive.check_broker(image, request.broker_id, ranges)
    mirrors.check_broker(image, request.broker_id, ranges)
    return tuple(
        r.RecordFeature(name=name, min_supported_version=low, max_supported_version=high)
        for name, (low, high) in ranges.items()
    )


def decide_heartbeat(
    image: MetadataImage, request: Any, *, settings: Settings, registration_offset: Offset
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide BrokerHeartbeat: unfence the broker, fence it at its own request, or let it shut down.

    A broker can be unfenced once it has applied the offset of its registration,
    `registration_offset`. Raises StaleBrokerEpoch.
    """
    broker = check_broker_epoch(image, request.broker_id, request.broker_epoch)
    records: list[r.MetadataRecord] = []
    fenced = broker.fenced
    should_shut_down = False
    caught_up = request.current_metadata_offset >= registration_offset
    if broker.fenced:
        if request.want_shut_down:
            should_shut_down = True
        elif not request.want_fence and caught_up:
            records.append(_registration_change(broker, fenced=UNFENCE))
            records += yield from changes_with(image, settings, broker.node_id)
            fenced = False
    elif request.want_shut_down or broker.in_controlled_shutdown:
        # The reply is sent after the commit. So when the broker shuts down, it leads nothing, and
        # is only in ISRs that have no other member.
        records += yield from changes_without(image, settings, broker.node_id)
        records.append(
            _registration_change(
                broker, fenced=FENCE, in_controlled_shutdown=int(not broker.in_controlled_shutdown)
            )
        )
        fenced = should_shut_down = True
    elif request.want_fence:
        records += (yield from decide_fence(image, broker.node_id, settings=settings)).records
        fenced = True

    if request.offline_log_dirs:
        records += yield from _directories_offline(
            image, broker, set(request.offline_log_dirs), settings
        )
    cordoned = (
        None if request.cordoned_log_dirs is None else tuple(sorted(request.cordoned_log_dirs))
    )
    if (
        cordoned not in (None, broker.cordoned)
        and image.metadata_version >= r.CORDONED_METADATA_VERSION
    ):
        records.append(
            r.BrokerRegistrationChangeRecord(
                broker_id=broker.node_id, broker_epoch=broker.epoch, cordoned_log_dirs=cordoned
            )
        )

    reply = {
        "error_code": ErrorCode.none,
        "is_caught_up": caught_up,
        "is_fenced": fenced,
        "should_shut_down": should_shut_down,
    }
    return Decision(records, reply)


def _registration_change(
    broker: Broker, *, fenced: int, in_controlled_shutdown: int = 0, fence_reason: str = ""
) -> r.BrokerRegistrationChangeRecord:
    return r.BrokerRegistrationChangeRecord(
        broker_id=broker.node_id,
        broker_epoch=broker.epoch,
        fenced=fenced,
        in_controlled_shutdown=in_controlled_shutdown,
        fence_reason=fence_reason,
    )


def _directories_offline(
    image: MetadataImage, broker: Broker, offline: set[Any], settings: Settings
) -> Generator[None, None, list[r.MetadataRecord]]:
    """Return the records that take the replicas in failed log directories offline."""
    lost = offline.intersection(broker.directories)
    if not lost:
        return []
    remaining = tuple(directory for directory in broker.directories if directory not in lost)
    records: list[r.MetadataRecord] = []
    records += yield from changes_without(
        image, settings, broker.node_id, directories=lost, is_unsafe=True
    )
    records.append(
        r.BrokerRegistrationChangeRecord(
            broker_id=broker.node_id, broker_epoch=broker.epoch, log_dirs=remaining
        )
    )
    return records


def decide_fence(
    image: MetadataImage,
    node_id: NodeId,
    *,
    settings: Settings,
    witness: Witness | None = None,
    reason: str = "",
) -> Deciding[r.MetadataRecord, None]:
    """Fence a broker and take it out of all ISRs and leaderships. `reason` is for the history.

    Nothing changes if it is fenced or unknown.
    """
    broker = image.brokers.get(node_id)
    if broker is None or broker.fenced:
        return Decision((), None)
    records: list[r.MetadataRecord] = []
    records += yield from changes_without(image, settings, node_id, witness=witness)
    records.append(_registration_change(broker, fenced=FENCE, fence_reason=reason))
    return Decision(records, None)


def decide_unregister(
    image: MetadataImage, request: Any, *, settings: Settings
) -> Deciding[r.MetadataRecord, dict[str, Any]]:
    """Decide UnregisterBroker. Raises BrokerIdNotRegistered."""
    broker = image.brokers.get(request.broker_id)
    if broker is None:
        raise BrokerIdNotRegistered(f"Broker ID {request.broker_id} is not currently registered")
    records: list[r.MetadataRecord] = []
    records += yield from changes_without(image, settings, broker.node_id, is_unsafe=True)
    records.append(r.UnregisterBrokerRecord(broker_id=broker.node_id, broker_epoch=broker.epoch))
    # A later broker with the same id must not inherit the cordon that emptied this one.
    if image.broker_configs(broker.node_id).get("cordoned.log.dirs") == CORDON_OF_LEAVING:
        records.append(
            r.ConfigRecord(
                resource_type=r.RESOURCE_BROKER,
                resource_name=str(broker.node_id),
                name="cordoned.log.dirs",
                value=None,
            )
        )
    return Decision(records, {"error_code": ErrorCode.none, "error_message": None})


def decide_register_controller(
    image: MetadataImage, request: Any
) -> Decision[r.MetadataRecord, dict[str, Any]]:
    """Decide ControllerRegistration, which stores the endpoints and features of a controller.

    Source: KIP-919.
    """
    features = tuple(
        r.RecordFeature(
            name=feature.name,
            min_supported_version=feature.min_supported_version,
            max_supported_version=feature.max_supported_version,
        )
        for feature in request.features
    )
    record = r.RegisterControllerRecord(
        controller_id=request.controller_id,
        incarnation_id=request.incarnation_id,
        end_points=_endpoints(request.listeners),
        features=features,
    )
    return Decision([record], {"error_code": ErrorCode.none, "error_message": None})


def decide_unregister_controller(
    image: MetadataImage, request: Any
) -> Decision[r.MetadataRecord, dict[str, Any]]:
    """Decide UnregisterController, which forgets a controller that is gone.

    Raises UnsupportedVersion.
    """
    if image.metadata_version < r.UNREGISTER_METADATA_VERSION:
        raise UnsupportedVersion(
            "The current MetadataVersion is too old to support controller unregistration."
        )
    if request.controller_id not in image.controllers:
        message = f"Controller ID {request.controller_id} is not currently registered."
        code = ErrorCode.controller_id_not_registered
        return Decision((), {"error_code": code, "error_message": message})
    record = r.UnregisterControllerRecord(controller_id=request.controller_id)
    return Decision([record], {"error_code": ErrorCode.none, "error_message": None})
