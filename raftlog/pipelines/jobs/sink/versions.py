"""Keeps a sink from appending each version of a row."""

from __future__ import annotations

from functools import partial

from raftlog.clients.connection.brokers import Brokers
from raftlog.pipelines.tables.versions import VersionsGuard

from .options import Options


def versions_guard(brokers: Brokers, options: Options) -> VersionsGuard | None:
    """Return None if the sink keeps only the latest rows."""
    return None if options.upserts else VersionsGuard(brokers, partial(_advice_for, options))


def _advice_for(options: Options, topic: str) -> str:
    reload = ", and run `raftlog jobs reload`" if options.decisions.job else ""
    return (
        f"Give it a sink with --upsert and a new table{reload}; an existing table stays as it is. "
        f"For a history, copy {topic} with `raftlog sql --all-versions --into`, and sink that copy"
    )
