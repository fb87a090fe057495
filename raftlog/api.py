"""`raftlog.Admin`: all families of methods in one class.

It stands above the doctor and the records, which use some of the families.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING

from raftlog.admin.acls import AclAdmin
from raftlog.admin.archive import ArchiveAdmin
from raftlog.admin.arguments import Names, one_name
from raftlog.admin.checked_calls import seconds_of
from raftlog.admin.cluster import ClusterAdmin
from raftlog.admin.configs import ConfigAdmin
from raftlog.admin.connected import Connected
from raftlog.admin.damage import DamageAdmin
from raftlog.admin.elections import ElectionAdmin
from raftlog.admin.groups import GroupAdmin
from raftlog.admin.moving import MoveAdmin
from raftlog.admin.offsets import OffsetAdmin
from raftlog.admin.quorum import QuorumAdmin
from raftlog.admin.quotas import QuotaAdmin
from raftlog.admin.tokens import TokenAdmin
from raftlog.admin.topics import TopicAdmin
from raftlog.admin.transactions import TransactionAdmin
from raftlog.admin.users import UserAdmin
from raftlog.records.admin import RecordAdmin

if TYPE_CHECKING:
    from raftlog.doctor.findings import Diagnosis
    from raftlog.doctor.group_progress import GroupProgress


class Admin(
    TopicAdmin,
    OffsetAdmin,
    ElectionAdmin,
    ConfigAdmin,
    GroupAdmin,
    TransactionAdmin,
    ClusterAdmin,
    DamageAdmin,
    ArchiveAdmin,
    QuorumAdmin,
    MoveAdmin,
    UserAdmin,
    AclAdmin,
    QuotaAdmin,
    TokenAdmin,
    RecordAdmin,
    Connected,
):
    """A client for the administration of any Kafka cluster.

    It has methods for what the commands do with a running cluster.

    Methods return typed results and raise subclasses of `raftlog.ClientError`. They never print and
    never ask.
    """

    def diagnose(self, *, ignore: Names = ()) -> Diagnosis:
        """Find what is wrong with the cluster, or soon will be, as `raftlog doctor` does.

        Nothing is changed.

        Iterate over the result to get the findings. Its `skipped` has the checks that could not be
        made, so no findings alone do not prove that all is well. `ignore` has the names of checks
        to leave out. Raises Unreachable if no broker answers.
        """
        from raftlog.doctor.diagnosis import diagnose_cluster

        return diagnose_cluster(self._brokers.live_session(), ignore=ignore)

    def watch_group(self, group: str, *, interval_s: float = 2.0) -> Iterator[GroupProgress]:
        """Describe a group again and again, with its pace and the reasons for its lag.

        The iterator never ends, and pauses for `interval_s`.

        The pace needs at least two samples. A stuck or slow member is recognized after 15 seconds.
        Raises NotFound while iterating.
        """
        return self._samples(
            one_name(group, "group"),
            seconds_of(interval_s, "interval_s", minimum=0, maximum=86_400),
        )

    def _samples(self, group: str, interval_s: float) -> Iterator[GroupProgress]:
        from raftlog.doctor.group_progress import GroupWatch, stable_ends

        watch = GroupWatch()
        while True:
            yield watch.sample(self.describe_group(group), partial(stable_ends, self._brokers))
            time.sleep(interval_s)
