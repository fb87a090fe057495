"""Asks for the ACLs that may explain a missing right of a job. A job itself can't see them."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from raftlog.clients.admin.acls import Acl, AclAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.job_state.reports import JobStatus


def denials_for(brokers: Brokers, jobs: Iterable[JobStatus]) -> list[Acl]:
    """Return all ACLs that deny, if a job lacks a right and this user may see them."""
    codes = {problem.code for job in jobs if job.run.user for problem in job.problems}
    if Cause.RIGHT_MISSING in codes:
        with suppress(ClientError):
            acls = connect(AclAdmin, brokers).list_acls()
            return [acl for acl in acls if acl.permission == "deny"]
    return []
