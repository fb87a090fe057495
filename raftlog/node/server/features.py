"""The features in ApiVersions: the levels that this node supports, and the finalized ones."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftlog.node.core.metadata.features import KRAFT_VERSION_FEATURE, SUPPORTED_FEATURES
from raftlog.node.core.metadata.image import MetadataImage

# Nodes also register with these. The quorum decides on kraft.version, so a node only reports the
# range that it supports.
NODE_FEATURES: Final[Mapping[str, tuple[int, int]]] = {
    **SUPPORTED_FEATURES,
    KRAFT_VERSION_FEATURE: (0, 1),
}


def describe_features(image: MetadataImage, *, kraft_version: int) -> Mapping[str, Any]:
    """Return the fields of the ApiVersions response.

    The epoch of the finalized features is the metadata offset.
    """
    levels = {**image.features, KRAFT_VERSION_FEATURE: kraft_version}
    return {
        "supported_features": [
            {"name": name, "min_version": low, "max_version": high}
            for name, (low, high) in NODE_FEATURES.items()
        ],
        "finalized_features_epoch": image.offset - 1,
        "finalized_features": [
            {"name": name, "max_version_level": level, "min_version_level": level}
            for name, level in levels.items()
            if level > 0
        ],
        "zk_migration_ready": False,
    }
