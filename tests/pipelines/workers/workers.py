"""Runs `raftlog.work` beside a test."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import raftlog
from tests.waiting import WAIT_S

SHORT_LOCKS = {"group.share.min.record.lock.duration.ms": "1000"}
QUICK_RETRIES = {"share.release.backoff.mode": "fixed", "share.release.backoff.ms": 100}


@contextmanager
def working(servers: str, name: str, handler: Callable[..., Any], **options: Any) -> Iterator[None]:
    """Run a worker whose topic and group have this name. Stop it at the end of the block."""
    stop = threading.Event()
    options = {"group": name, "bootstrap_servers": servers, "timeout_s": 30, **options}
    with ThreadPoolExecutor(1) as thread:
        worker = thread.submit(raftlog.work, name, handler, stop=stop, **options)
        try:
            yield
        finally:
            stop.set()
            worker.result(WAIT_S)
