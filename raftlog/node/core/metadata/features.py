"""The features of a cluster: the finalized levels, and the levels that this release supports.

Source: KIP-584, KIP-778; KAFKA-18979 (`kraft.version` is never a FeatureLevelRecord).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftlog.node.core.metadata import records as r

KRAFT_VERSION_FEATURE: Final = "kraft.version"
GROUP_VERSION_FEATURE: Final = "group.version"
GROUP_VERSION: Final = 1  # The consumer protocol (KIP-848).
STREAMS_VERSION_FEATURE: Final = "streams.version"
STREAMS_VERSION: Final = 1  # The protocol of Kafka Streams (KIP-1071).
TRANSACTION_VERSION_FEATURE: Final = "transaction.version"
# Each transaction has a producer epoch of its own (KIP-890). 1: records with tagged fields.
TRANSACTION_VERSION: Final = 2

SHARE_VERSION_FEATURE: Final = "share.version"
SHARE_VERSION: Final = 2  # Dead letters of share groups (KIP-1191). 1: share groups (KIP-932).

ELR_FEATURE: Final = "eligible.leader.replicas.version"
ELR_VERSION: Final = 1  # Replicas that have left the ISR may still lead (KIP-966).
MIN_ISR_CONFIG: Final = "min.insync.replicas"  # Which replicas may lead depends on it.

# The following features never get a level. A node lists them in its registration to describe
# itself to the cluster.

# The broker reports where its logs end, for unclean recovery.
LOG_REPORTS_FEATURE: Final = "raftlog.log.reports"
# The broker checks its replicas for other brokers, and sends them intact batches.
REPAIR_FEATURE: Final = "raftlog.repair"
# The broker answers the probes with which other brokers check their links to it.
PROBES_FEATURE: Final = "raftlog.probes"
# From this level on, it also reports its disks, and keeps faulty replicas out of its ISRs.
FAULTS_LEVEL: Final = 2
# The node knows the rules for mirror topics.
MIRROR_FEATURE: Final = "raftlog.mirror"
# One of the broker's disks ignores the case of file names.
CASELESS_FEATURE: Final = "raftlog.caseless.disk"
# The broker has an archive. A controller that lists it knows the rules for tiered topics.
ARCHIVE_FEATURE: Final = "raftlog.archive"
# The broker records the archive's restore points, and keeps what they need.
RESTORE_POINTS_FEATURE: Final = "raftlog.archive.moments"
# The broker has `log.remote.storage.enable` set.
TIERS_NEW_TOPICS_FEATURE: Final = "raftlog.archive.new.topics"
# The broker reports its settings, unlike one of Kafka or of 0.8.0. See chosen_settings.py.
SETTINGS_FEATURE: Final = "raftlog.settings"
SETTING_FEATURE_PREFIX: Final = "raftlog.setting."  # NAME=VALUE follows.
REPLICATION_LISTENER_PREFIX: Final = f"{SETTING_FEATURE_PREFIX}inter.broker.listener.name="
MACHINE_FEATURE_PREFIX: Final = "raftlog.machine."  # The value of `broker.machine` follows.
DISK_FEATURE_PREFIX: Final = "raftlog.disk."  # The value of `log.flush.shared.disk` follows.
# The SCRAM mechanism and the user with which the broker logs in to other brokers follow.
LOGIN_FEATURE_PREFIX: Final = "raftlog.login."

# The levels in the response to ApiVersions, and those to which a cluster can be brought.
SUPPORTED_FEATURES: Final[Mapping[str, tuple[int, int]]] = {
    r.METADATA_VERSION_FEATURE: (r.METADATA_VERSION_MIN, r.METADATA_VERSION),
    GROUP_VERSION_FEATURE: (0, GROUP_VERSION),
    STREAMS_VERSION_FEATURE: (0, STREAMS_VERSION),
    TRANSACTION_VERSION_FEATURE: (0, TRANSACTION_VERSION),
    ELR_FEATURE: (0, ELR_VERSION),
    SHARE_VERSION_FEATURE: (0, SHARE_VERSION),
}


# The levels of the first release, whose controllers do not register. Those that are brokers, too,
# register as such.
UNREGISTERED_FEATURES: Final[Mapping[str, tuple[int, int]]] = {
    r.METADATA_VERSION_FEATURE: (19, 25),
    GROUP_VERSION_FEATURE: (0, 1),
    TRANSACTION_VERSION_FEATURE: (0, 2),
}


def check_level(record: r.FeatureLevelRecord) -> None:
    """Raise MetadataRecordError if this release can't be part of a cluster with this level."""
    low, high = {**SUPPORTED_FEATURES, KRAFT_VERSION_FEATURE: (0, 1)}.get(record.name, (0, 0))
    if record.feature_level and not low <= record.feature_level <= high:
        supported = f"supports {low} to {high}" if high else "does not know this feature"
        raise r.MetadataRecordError(
            f"the log needs {record.name} {record.feature_level}, but this release {supported}"
        )


def bootstrap_records() -> list[r.MetadataRecord]:
    """Return the first records of a new cluster: a metadata transaction with its feature levels."""
    return [
        r.BeginTransactionRecord(name="Bootstrap records"),
        r.FeatureLevelRecord(name=r.METADATA_VERSION_FEATURE, feature_level=r.METADATA_VERSION),
        r.FeatureLevelRecord(name=GROUP_VERSION_FEATURE, feature_level=GROUP_VERSION),
        r.FeatureLevelRecord(name=STREAMS_VERSION_FEATURE, feature_level=STREAMS_VERSION),
        r.FeatureLevelRecord(name=TRANSACTION_VERSION_FEATURE, feature_level=TRANSACTION_VERSION),
        r.FeatureLevelRecord(name=ELR_FEATURE, feature_level=ELR_VERSION),
        r.FeatureLevelRecord(name=SHARE_VERSION_FEATURE, feature_level=SHARE_VERSION),
        r.EndTransactionRecord(),
    ]
