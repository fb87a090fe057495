"""`raftlog.Admin`, which combines all families of admin methods in one class.

The class is not in admin/ because it also needs doctor/, jobs/ and records/, which import admin/.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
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
from raftlog.records.dead_letters.admin import DeadLetterAdmin

if TYPE_CHECKING:
    from raftlog.doctor.findings import Diagnosis
    from raftlog.doctor.group_progress import GroupProgress
    from raftlog.pipeline.reports import JobStatus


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
    DeadLetterAdmin,
    Connected,
):
    """A client for the administration of any Kafka cluster.

    Its methods do what the commands do with a running cluster. They return typed results and raise
    subclasses of `raftlog.ClientError`. They never print and never prompt for input.
    """

    def diagnose(self, *, ignore: Names = ()) -> Diagnosis:
        """Find what is wrong with the cluster, or soon will be, as `raftlog doctor` does.

        Nothing is changed. Iterate over the result to get the findings. Its `skipped` lists the
        checks that could not run, so a result without findings does not prove that all is well.

        Args:
            ignore: The names of the checks to leave out.

        Raises:
            Unreachable: No broker answers.
        """
        from raftlog.doctor.diagnosis import diagnose_cluster

        return diagnose_cluster(self._brokers.live_session(), ignore=ignore)

    def list_jobs(self) -> list[JobStatus]:
        """Return the status of each job, sorted by name, as `raftlog jobs` does.

        The result has only the jobs whose topics the user may describe. A job whose report can't be
        read is `dead`, and its `last_error` says why.
        """
        from raftlog.pipeline.assessment import list_jobs

        return list_jobs(self._brokers)

    def watch_group(self, group: str, *, interval_s: float = 2.0) -> Iterator[GroupProgress]:
        """Describe a group repeatedly, with its pace and the reasons for its lag.

        The iterator never ends. The pace needs at least two samples. A stuck or slow member is
        recognized after 15 seconds.

        Args:
            group: The id of the group.
            interval_s: The pause between two samples, from 0 to 86,400 seconds.

        Raises:
            InvalidArgument: `group` is not a valid string, or `interval_s` is out of range.
            NotFound: The group does not exist. The iterator raises this error, not the call.
        """
        # This method is not a generator itself, so it checks its arguments when it is called.
        return self._samples(
            one_name(group, "group"),
            seconds_of(interval_s, "interval_s", minimum=0, maximum=86_400),
        )

    def _check_deletion(self, group: str) -> None:
        from raftlog.pipeline.group_deletion import refuse_deletion

        refuse_deletion(self._brokers, group)

    def _samples(self, group: str, interval_s: float) -> Iterator[GroupProgress]:
        from raftlog.doctor.group_progress import GroupWatch

        watch = GroupWatch()
        while True:
            yield watch.look(self._brokers, self.describe_group(group))
            time.sleep(interval_s)
