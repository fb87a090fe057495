"""`raftlog.Admin`, which combines all families of admin methods in one class.

The class is not in clients/admin/ because it also needs ops/doctor/, pipelines/jobs/ and
clients/records/, which import clients/admin/.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from raftlog.clients.admin.acls import AclAdmin
from raftlog.clients.admin.archive import ArchiveAdmin
from raftlog.clients.admin.arguments import Names, one_name
from raftlog.clients.admin.checked_calls import seconds_of
from raftlog.clients.admin.cluster import ClusterAdmin
from raftlog.clients.admin.configs import ConfigAdmin
from raftlog.clients.admin.connected import Connected
from raftlog.clients.admin.damage import DamageAdmin
from raftlog.clients.admin.elections import ElectionAdmin
from raftlog.clients.admin.groups import GroupAdmin
from raftlog.clients.admin.history import HistoryAdmin
from raftlog.clients.admin.moving import MoveAdmin
from raftlog.clients.admin.offsets import OffsetAdmin
from raftlog.clients.admin.quorum import QuorumAdmin
from raftlog.clients.admin.quotas import QuotaAdmin
from raftlog.clients.admin.tokens import TokenAdmin
from raftlog.clients.admin.topics import TopicAdmin
from raftlog.clients.admin.transactions import TransactionAdmin
from raftlog.clients.admin.users import UserAdmin
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.admin import RecordAdmin
from raftlog.clients.records.dead_letters.admin import DeadLetterAdmin
from raftlog.pipelines.job_state.partitions import PartitionAdmin

if TYPE_CHECKING:
    from raftlog.ops.apply.run import Applied
    from raftlog.ops.doctor.findings import Diagnosis
    from raftlog.ops.doctor.group_progress import GroupProgress
    from raftlog.pipelines.job_state.control import JobControl
    from raftlog.pipelines.job_state.reports import JobStatus


class Admin(
    TopicAdmin,
    PartitionAdmin,
    OffsetAdmin,
    ElectionAdmin,
    ConfigAdmin,
    GroupAdmin,
    TransactionAdmin,
    ClusterAdmin,
    DamageAdmin,
    ArchiveAdmin,
    QuorumAdmin,
    HistoryAdmin,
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
        from raftlog.ops.doctor.diagnosis import diagnose_cluster

        return diagnose_cluster(self._brokers.live_session(), ignore=ignore)

    def apply(
        self,
        file: str | os.PathLike[str],
        *,
        logins: str | os.PathLike[str] | None = None,
        force: bool = False,
        validate_only: bool = False,
    ) -> Applied:
        """Give the cluster the topics, users, rights and quotas of a file, like `raftlog apply`.

        It never deletes a topic or a user, and never changes a password. After a failure, a second
        call makes the remaining changes.

        Args:
            file: The path of the TOML file.
            logins: The folder for the client files of new users. By default, it is beside your
                profiles.
            force: Also make changes that let records be deleted, move keys or remove rights.
            validate_only: Only compare. `differs` of the result says if anything does.

        Raises:
            InvalidArgument: The file has mistakes. The message names their lines.
            ClientError: A change is not possible, or needs `force`. Nothing is changed then.
        """
        from raftlog.ops.apply.file_parser import read_file
        from raftlog.ops.apply.run import apply_file, make_plan

        if not isinstance(file, str | os.PathLike):
            raise InvalidArgument(f"file must be a path, not {type(file).__name__}")
        if not isinstance(logins, str | os.PathLike | None):
            raise InvalidArgument(f"logins must be a path, not {type(logins).__name__}")
        wanted = read_file(file)
        folder = None if logins is None else Path(logins)
        if validate_only:
            return make_plan(self._brokers, wanted, logins=folder, only_compares=True).result
        consent = None if force else "to accept that, pass force=True"
        return apply_file(self._brokers, wanted, logins=folder, consent=consent)

    def export(self) -> str:
        """Return the text of the file for `apply` that describes the cluster as it is now."""
        from raftlog.ops.apply.cluster_state import read_definition
        from raftlog.ops.apply.file_writer import file_text

        return file_text(read_definition(self._brokers))

    def list_jobs(self) -> list[JobStatus]:
        """Return the status of each job, sorted by name, as `raftlog jobs` does.

        The result has only the jobs whose topics the user may describe. A job whose report can't be
        read is `dead`, and its `last_error` says why.
        """
        from raftlog.pipelines.job_state.assessment import list_jobs

        return list_jobs(self._brokers)

    def pause_job(self, name: str | JobStatus) -> JobStatus:
        """Pause a job until it is resumed, and return its status when it has paused.

        Raises:
            NotFound: There is no such job.
            NotAuthorized: The user lacks READ or WRITE on the topic `_jobs.NAME`.
            ClientError: No runner answers. The message says whether the pause stays.
        """
        return self._control(name).pause()

    def resume_job(
        self,
        name: str | JobStatus,
        *,
        accept_loss: bool = False,
        accept_change: bool = False,
        repair: bool = False,
    ) -> JobStatus:
        """Continue a job that is paused or has stopped, and return its next status.

        Check the `state` of the result: the job may have stopped again.

        Args:
            name: The job. Give a status from `list_jobs` to accept only what that status shows.
            accept_loss: Accept the loss at which the job has stopped, but no later one.
            accept_change: Accept the change at which the job has stopped, but no later one.
            repair: Let a sink try its bad records again, once.

        Raises:
            InvalidArgument: The job does not show such a loss or change, or can't repair.
            ClientError: As for `pause_job`.
        """
        from raftlog.pipelines.job_state.control import ids_to_accept

        control = self._control(name)
        control.wait_for_start()
        shown = control.job if isinstance(name, str) else name
        ids = ids_to_accept(shown, loss=accept_loss, change=accept_change)
        return control.resume(ids, repair=repair)

    def restart_job(self, name: str | JobStatus) -> JobStatus:
        """Start a job in a new process, and return its next status. It keeps its position.

        Raises:
            InvalidArgument: The job is paused.
            ClientError: As for `pause_job`.
        """
        return self._control(name).restart()

    def _control(self, job: str | JobStatus) -> JobControl:
        from raftlog.pipelines.job_state.control import JobControl
        from raftlog.pipelines.job_state.reports import JobStatus

        name = job.name if isinstance(job, JobStatus) else one_name(job, "name")
        return JobControl(self._brokers, name)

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

    def _delete_group(self, group: str) -> None:
        from raftlog.pipelines.job_state.group_deletion import delete_guarded

        delete_guarded(self._brokers, group)

    def _samples(self, group: str, interval_s: float) -> Iterator[GroupProgress]:
        from raftlog.ops.doctor.group_progress import GroupWatch

        watch = GroupWatch()
        while True:
            yield watch.look(self._brokers, self.describe_group(group))
            time.sleep(interval_s)
