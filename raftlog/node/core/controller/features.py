"""Changes the levels of the cluster's features. A request changes all of its features or none.

Source: KIP-584, KIP-778, KIP-1022; Kafka's FeatureControlManager.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode, InvalidUpdateVersion
from raftlog.node.core.decision import Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.entities import EMPTY, FeatureRange
from raftlog.node.core.metadata.features import (
    ELR_FEATURE,
    KRAFT_VERSION_FEATURE,
    MIN_ISR_CONFIG,
    SUPPORTED_FEATURES,
    UNREGISTERED_FEATURES,
)
from raftlog.node.core.metadata.image import MetadataImage

NOT_SERVED: Final = FeatureRange(0, 0)
KRAFT_VERSION_MAX: Final = 1


class UpgradeType(enum.IntEnum):
    """The changes that a client allows. A safe downgrade loses no metadata."""

    UNKNOWN = 0
    UPGRADE = 1
    SAFE_DOWNGRADE = 2
    UNSAFE_DOWNGRADE = 3


def decide_update_features(
    image: MetadataImage,
    request: Any,
    *,
    settings: Settings,
    voters: Iterable[int],
    kraft_version: int,
) -> Decision[r.MetadataRecord, dict[str, Any]]:
    """Decide UpdateFeatures. The quorum itself sets `kraft.version`, whose present level is given.

    If one feature can't have its new level, the whole request fails. A success lists the features
    in v0 and v1. If the request names a feature twice, the last entry is used.
    """
    updates = {update.feature: update for update in request.feature_updates}
    try:
        for update in updates.values():
            if update.feature == KRAFT_VERSION_FEATURE:
                _check_kraft_version(update, kraft_version)
            else:
                _check(image, settings.node_id, voters, update, updates)
    except InvalidUpdateVersion as error:
        message = (
            f"The update failed for all features since the following feature had an error: {error}"
        )
        return Decision((), {"error_code": error.code, "error_message": message, "results": ()})
    records = [
        r.FeatureLevelRecord(name=name, feature_level=update.max_version_level)
        for name, update in updates.items()
        if name != KRAFT_VERSION_FEATURE and update.max_version_level != level_of(image, name)
    ]
    results = [
        {"feature": name, "error_code": ErrorCode.none, "error_message": None} for name in updates
    ]
    reply = {"error_code": ErrorCode.none, "error_message": None, "results": results}
    if any(record.name == ELR_FEATURE and record.feature_level for record in records):
        return Decision(
            [] if request.validate_only else [*_common_min_isr(image, settings), *records], reply
        )
    return Decision([] if request.validate_only else records, reply)


def decide_first_records(
    image: MetadataImage, bootstrap: Sequence[r.MetadataRecord], *, settings: Settings
) -> Decision[r.MetadataRecord, None]:
    """Decide the first records of an empty log.

    `bootstrap` is a metadata transaction with the levels of the features.
    """
    *records, end = bootstrap
    has_elr = any(
        isinstance(record, r.FeatureLevelRecord)
        and record.name == ELR_FEATURE
        and record.feature_level
        for record in records
    )
    return Decision([*records, *(_common_min_isr(image, settings) if has_elr else ()), end], None)


def _common_min_isr(image: MetadataImage, settings: Settings) -> Iterator[r.ConfigRecord]:
    """Store a cluster-wide `min.insync.replicas`, and remove the overrides of single brokers.

    The ELR is only correct if the controller and all leaders use the same minimum.
    """
    if MIN_ISR_CONFIG not in image.configs.get((r.RESOURCE_BROKER, ""), EMPTY):
        value = str(settings.min_insync_replicas)
        yield r.ConfigRecord(
            resource_type=r.RESOURCE_BROKER, resource_name="", name=MIN_ISR_CONFIG, value=value
        )
    for (kind, name), configs in image.configs.items():
        if kind == r.RESOURCE_BROKER and name and MIN_ISR_CONFIG in configs:
            yield r.ConfigRecord(
                resource_type=kind, resource_name=name, name=MIN_ISR_CONFIG, value=None
            )


def level_of(image: MetadataImage, feature: str) -> int:
    """Return the level of a feature in the cluster. It is 0 if it was never set."""
    if feature == r.METADATA_VERSION_FEATURE:
        return image.metadata_version
    return image.features.get(feature, 0)


def _level_after(image: MetadataImage, updates: Mapping[str, Any], feature: str) -> int:
    level: int = (
        updates[feature].max_version_level if feature in updates else level_of(image, feature)
    )
    return level


def _check(
    image: MetadataImage,
    node_id: int,
    voters: Iterable[int],
    update: Any,
    updates: Mapping[str, Any],
) -> None:
    """Check one of the `updates` of a request. Raises InvalidUpdateVersion."""
    feature = update.feature
    level = update.max_version_level
    present = level_of(image, feature)
    upgrade_type = _upgrade_type(update)
    if upgrade_type is UpgradeType.UNKNOWN:
        raise _refusal(feature, level, "The controller does not support the given upgrade type.")
    if level < 0:
        raise _refusal(feature, level, "A feature version cannot be less than 0.")
    if feature not in SUPPORTED_FEATURES:
        raise _refusal(feature, level, f"Local controller {node_id} does not support this feature.")
    _check_served(image, node_id, set(voters), feature, level)

    if level < present and upgrade_type is UpgradeType.UPGRADE:
        problem = (
            "Can't downgrade the version of this feature without setting the upgrade type to "
            "either safe or unsafe downgrade."
        )
        raise _refusal(feature, level, problem)
    if level > present and upgrade_type is not UpgradeType.UPGRADE:
        raise _refusal(feature, level, "Can't downgrade to a newer version.")

    if (
        feature == ELR_FEATURE
        and level
        and _level_after(image, updates, r.METADATA_VERSION_FEATURE) < r.ELR_METADATA_VERSION
    ):
        raise _refusal(
            feature, level, f"It needs {r.METADATA_VERSION_FEATURE} {r.ELR_METADATA_VERSION}."
        )
    if feature == r.METADATA_VERSION_FEATURE and any(
        level < changed <= present for changed in r.RECORDS_CHANGED_AT
    ):
        # A downgrade would have to remove the fields of the newer level from all records.
        if upgrade_type is UpgradeType.UNSAFE_DOWNGRADE:
            raise InvalidUpdateVersion(
                f"Invalid metadata.version {level}. "
                "Unsafe metadata downgrade is not supported in this version."
            )
        problem = (
            "Refusing to perform the requested downgrade because it might delete "
            "metadata information."
        )
        raise InvalidUpdateVersion(f"Invalid metadata.version {level}. {problem}")


def _check_kraft_version(update: Any, present: int) -> None:
    """Raises InvalidUpdateVersion."""
    level = update.max_version_level
    if not 0 <= level <= KRAFT_VERSION_MAX:
        raise _refusal(
            update.feature, level, f"Local controller only supports versions 0-{KRAFT_VERSION_MAX}"
        )
    if level < present:
        raise _refusal(
            update.feature,
            level,
            "This feature can't be downgraded: the voters are in the metadata log.",
        )


def _upgrade_type(update: Any) -> UpgradeType:
    if update.allow_downgrade:  # v0 has this field instead of an upgrade type.
        return UpgradeType.SAFE_DOWNGRADE
    known = update.upgrade_type in UpgradeType.__members__.values()
    return UpgradeType(update.upgrade_type) if known else UpgradeType.UNKNOWN


def _check_served(
    image: MetadataImage, node_id: int, voters: set[int], feature: str, level: int
) -> None:
    """Check that this release and all registered brokers and controllers support the level.

    Raises InvalidUpdateVersion.
    """
    nodes = [(f"Local controller {node_id}", FeatureRange(*SUPPORTED_FEATURES[feature]))]
    nodes += [
        (f"Broker {broker.node_id}", broker.features.get(feature, NOT_SERVED))
        for broker in image.brokers.values()
    ]
    for voter in sorted(voters - {node_id}):
        if voter in image.controllers:
            served = image.controllers[voter].features.get(feature, NOT_SERVED)
            nodes.append((f"Controller {voter}", served))
        elif voter not in image.brokers:
            # Controllers of the first release do not register, so assume that release's levels.
            served = FeatureRange(*UNREGISTERED_FEATURES.get(feature, NOT_SERVED))
            nodes.append((f"Controller {voter}", served))

    for node, served in nodes:
        if served.minimum <= level <= served.maximum:
            continue
        if served.maximum == 0:
            raise _refusal(feature, level, f"{node} does not support this feature.")
        levels = (
            str(served.minimum)
            if served.minimum == served.maximum
            else f"{served.minimum}-{served.maximum}"
        )
        raise _refusal(feature, level, f"{node} only supports versions {levels}")


def _refusal(feature: str, level: int, problem: str) -> InvalidUpdateVersion:
    return InvalidUpdateVersion(f"Invalid update version {level} for feature {feature}. {problem}")
