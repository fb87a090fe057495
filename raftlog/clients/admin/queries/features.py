"""Requests that read and change the levels of the cluster's features."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from raftlog.base.codes import ApiKey
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import Refused
from raftlog.clients.connection.wire import CLIENT_SOFTWARE, error_of

# Version 0 of UpdateFeatures has neither unsafe downgrades nor validate_only.
UPGRADE_TYPES_VERSION: Final = 1
UPGRADE: Final = 1
SAFE_DOWNGRADE: Final = 2
UNSAFE_DOWNGRADE: Final = 3
KRAFT_VERSION: Final = "kraft.version"
LEVEL_MAX: Final = 2**15 - 1


@dataclass(frozen=True, slots=True)
class Feature:
    """A feature of the cluster, such as `metadata.version`. `level` is None if it is off.

    `lowest` and `highest` are the levels that the broker that answered supports, or None if it does
    not know the feature.
    """

    name: str
    level: int | None
    lowest: int | None
    highest: int | None


def list_features(brokers: Brokers) -> tuple[Feature, ...]:
    """Return the features, sorted by name. Raises ClientError."""
    answer = brokers.retry(lambda: brokers.ask(ApiKey.API_VERSIONS, CLIENT_SOFTWARE))
    levels = {feature.name: feature.max_version_level for feature in answer.finalized_features}
    supported = {
        feature.name: (feature.min_version, feature.max_version)
        for feature in answer.supported_features
    }
    return tuple(
        Feature(name, levels.get(name), *supported.get(name, (None, None)))
        for name in sorted(levels.keys() | supported.keys())
    )


def highest_levels(brokers: Brokers) -> dict[str, int]:
    """Return the highest level of each feature that is below it.

    The controllers decide on kraft.version. Raises ClientError.
    """
    features = (feature for feature in list_features(brokers) if feature.name != KRAFT_VERSION)
    return {
        feature.name: feature.highest
        for feature in features
        if feature.highest and feature.highest > (feature.level or 0)
    }


def update_features(
    brokers: Brokers, levels: Mapping[str, int], upgrade_type: int, *, validate_only: bool
) -> dict[str, Refused | None]:
    """Change the levels.

    Returns the error of each feature, None for success. Raises ClientError.
    """
    if not levels:
        return {}
    updates = [
        {"feature": name, "max_version_level": level, "upgrade_type": upgrade_type}
        for name, level in levels.items()
    ]
    fields = {
        "timeout": brokers.timeout_ms,
        "feature_updates": updates,
        "validate_only": validate_only,
    }
    answer = brokers.ask_controller(
        ApiKey.UPDATE_FEATURES, fields, version_min=UPGRADE_TYPES_VERSION
    )
    results = {} if answer.error_code else {result.feature: result for result in answer.results}
    return {
        name: error_of(
            results.get(name, answer).error_code, results.get(name, answer).error_message
        )
        for name in levels
    }
