"""Finds the quota that holds up a job. All its clients note their throttle times in the session."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftlog.base.codes import ApiKey
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.reports import Throttle

from .failures import user_of
from .work import Task

SHARE_MIN: Final = 0.25  # With less, lifting the quota would hardly help.
ANONYMOUS: Final = "ANONYMOUS"  # The name that quotas have for a client without a login.


def throttle_of(task: Task, public: Callable[[str], str]) -> Throttle | None:
    """Return where the job has lately waited most, if that was much. `public` removes secrets."""
    now_s = monotonic_s()
    shares = [
        (time.share(now_s=now_s), session, api_key)
        for session in task.sessions
        for api_key, time in session.known.throttled.items()
    ]
    long_shares = [each for each in shares if each[0] >= SHARE_MIN]
    if not long_shares:
        return None
    share, session, api_key = max(long_shares, key=lambda each: each[0])
    return Throttle(
        cluster=public(session.bootstrap_servers),
        is_of_source=session is not task.session,
        is_reading=api_key == ApiKey.FETCH,
        percent=round(100 * share),
        user=_user_in_quotas(session),
    )


def _user_in_quotas(session: Session) -> str:
    has_properties = session.config is not None or session.inline_config
    return user_of(session) if has_properties else ANONYMOUS
