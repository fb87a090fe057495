"""The Kafka APIs. Each file declares one family of APIs, and has their handlers.

`../dispatch/api.py` explains the declarations, and `APIS` collects them from all files here. Start
reading in find_coordinator.py, a small example, and then in produce.py.

Records
    produce.py                     Produce: the general path
    produce_fast_path.py           the fast path, which most produce requests take
    produce_returning_clients.py   whether the fast path waits briefly for more requests
    produce_warnings.py            logs the producers that send malformed batches
    fetch.py                       Fetch: the general path
    fetch_responses.py             encodes the results of a fetch
    fetch_in_sync.py               the fast path for a follower that is in sync
    recreated_topics.py            tells a consumer without epochs that its topic is a new one
    vanished_brokers.py            frees the clients that wait for a vanished broker
    log_queries.py                 ListOffsets, OffsetForLeaderEpoch, DescribeProducers
    log_admin.py                   DeleteRecords, and log directories
    repair.py                      the private APIs for scrubs and repairs

Coordinators
    find_coordinator.py            FindCoordinator
    groups.py                      classic groups; lists and deletes groups of all types
    consumer_groups.py             groups of the consumer protocol (KIP-848)
    streams_groups.py              groups of Kafka Streams (KIP-1071)
    offsets.py                     committed offsets
    share_groups.py                share groups (KIP-932): membership and offsets
    share_consumers.py             ShareFetch, ShareAcknowledge
    share_states.py                the stored state of share partitions
    transactions.py                transactions, producer ids and markers

Cluster
    metadata.py                    Metadata, DescribeCluster, DescribeTopicPartitions
    topics.py                      CreateTopics, DeleteTopics, CreatePartitions
    partitions.py                  leader elections, reassignments, ISR changes
    configs.py                     describes and alters configs
    features.py                    UpdateFeatures
    brokers.py                     registration of nodes, and broker heartbeats
    controllers.py                 Envelope, and DescribeCluster on a controller
    quorum.py                      fetches of the metadata log, and DescribeQuorum
    voters.py                      adds, removes and updates the voters of the quorum
    links.py                       the private APIs with which faults are found
    history.py                     the private API that reads the metadata log as events
    clocks.py                      the private API with which nodes compare their clocks

Clients and security
    users.py                       SASL re-authentication and SCRAM credentials
    tokens.py                      delegation tokens
    acls.py                        access control lists
    client_quotas.py               describes and alters quotas
    telemetry.py                   metrics that clients push (KIP-714)
"""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Sequence
from typing import Final

from raftlog.node.server.dispatch.api import Api, apis_of
from raftlog.node.server.dispatch.router import API_VERSIONS

_FAMILIES: Final = [
    importlib.import_module(f"{__name__}.{module.name}")
    for module in pkgutil.iter_modules(__path__)
]
APIS: Final[Sequence[Api]] = (API_VERSIONS, *apis_of(_FAMILIES))
