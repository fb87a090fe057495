"""Treats Django's database connections around a job as Django does around a request.

Otherwise a thread would keep a broken connection for ever. This module never loads Django itself.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from . import logger


def uses_django() -> bool:
    # Another handler may be in the middle of importing these modules.
    has_database = hasattr(sys.modules.get("django.db"), "close_old_connections")
    return has_database and sys.modules["django.conf"].settings.configured


def close_connections(*, is_thread_ending: bool = False) -> None:
    """Close this thread's connections that are broken, or older than CONN_MAX_AGE."""
    if not uses_django():
        return
    database = sys.modules["django.db"]
    try:
        database.reset_queries()
        if is_thread_ending:
            database.connections.close_all()
        else:
            database.close_old_connections()
    except Exception as error:  # This must not repeat a job that has succeeded.
        logger.warning("can't close Django's connections: %r", error)


@asynccontextmanager
async def own_orm_thread() -> AsyncIterator[None]:
    """Run a coroutine's queries in a thread of their own, as Django does under ASGI.

    In a shared thread, the end of one job would close the cursors of the others.
    """
    from asgiref.sync import ThreadSensitiveContext, sync_to_async

    async with ThreadSensitiveContext():
        try:
            yield
        finally:
            await sync_to_async(close_connections)(is_thread_ending=True)
