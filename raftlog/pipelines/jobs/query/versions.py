"""Keeps a query from reading the versions of rows as a stream, unless the user asks for that."""

from __future__ import annotations

from functools import partial

from raftlog.clients.connection.brokers import Brokers
from raftlog.pipelines.tables.versions import VersionsGuard

from .options import Options


def versions_guard(brokers: Brokers, options: Options) -> VersionsGuard | None:
    """Return None if the query may read them. Without a target or windows, it only prints them."""
    if options.all_versions or not (options.target or options.window_ms):
        return None
    return VersionsGuard(brokers, partial(_advice_for, options))


def _advice_for(options: Options, topic: str) -> str:
    advice = f"For the latest rows, give --latest {topic}"
    if options.window_ms:
        advice += ", and group by a column of time instead of --window"
    if options.target:
        advice += f". If {options.target} has rows, they stay, so also choose another target"
    advice += ". To read every version, give --all-versions"
    if options.decisions.job:
        advice += ". Then run `raftlog jobs reload`"
    return advice
