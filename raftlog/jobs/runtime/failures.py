"""Finds the cause of an error, so that the advice can follow it."""

from __future__ import annotations

from raftlog.client.errors import NotAuthorized, NotFound, Unreachable
from raftlog.pipeline.problems import Cause, Problem


def failure_of(error: BaseException) -> Problem:
    """Return an error of a job as a value."""
    kinds = {
        NotAuthorized: Cause.RIGHT_MISSING,
        NotFound: Cause.TOPIC_MISSING,
        Unreachable: Cause.UNREACHABLE,
    }
    causes = (cause for kind, cause in kinds.items() if isinstance(error.__cause__ or error, kind))
    return Problem(next(causes, Cause.ERROR), detail=str(error))
