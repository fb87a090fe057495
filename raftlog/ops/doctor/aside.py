"""Finds the records that brokers have set aside: by asking them, or in a log directory."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftlog.base.errors import StorageError
from raftlog.base.protocol.aside_report import CONFIG_NAME, AsideReport, Kept, StrayLog
from raftlog.clients.admin.queries.configs import broker_reports

from .facts import Damage, Facts, SetAside

if TYPE_CHECKING:
    from raftlog.clients.connection.brokers import Brokers
    from raftlog.clients.connection.session import Session


def set_aside_in_cluster(session: Session, brokers: Brokers, facts: Facts) -> list[SetAside]:
    """Ask each broker what it has set aside. Raises ClientError."""
    login = () if session.config is None else ("--client-config", str(session.config.absolute()))
    options = ("--bootstrap-server", session.bootstrap_servers, *login)
    found = []
    reports = broker_reports(
        brokers, CONFIG_NAME, AsideReport.parse, about="records that it has set aside"
    )
    for node, report in reports.items():
        if report is not None:
            host = (facts.brokers or {})[node].host
            found.append(SetAside(node, host, report, options))
    return found


def set_aside_in_directory(place: Path, image: Any, damages: list[Damage]) -> SetAside:
    """Return what is set aside in a log directory, and add what can't be read to `damages`.

    `image` is the metadata in the node's files. Raises OSError, StorageError.
    """
    from raftlog.ops.datadir.set_aside_records import StoredSetAside, paths_in
    from raftlog.ops.datadir.stored import identity_of, strays_in

    kept = []
    strays = [StrayLog(each.path, each.size_bytes) for each in strays_in(place)]
    for path in paths_in(str(place)):
        try:
            stored = StoredSetAside.at(path)
        except StorageError as error:
            damages.append(
                Damage(
                    str(error),
                    "The directory has records that were set aside. The node leaves it alone.",
                    path=path,
                )
            )
            continue
        if stored.is_restored:
            continue
        if stored.about.is_of_topic_in(image.deletions):  # A restore would undo that deletion.
            strays.append(StrayLog(stored.path, stored.about.size_bytes))
        else:
            kept.append(
                Kept(
                    stored.path,
                    stored.about.topic,
                    stored.about.partition,
                    stored.about.size_bytes,
                    stored.about.reason,
                )
            )
    identity = None
    with contextlib.suppress(ValueError):  # Another check reports it.
        identity = identity_of(place)
    return SetAside(
        -1 if identity is None else identity.node_id,
        "",
        AsideReport(tuple(kept), strays=tuple(strays)),
        _options_in(image),
    )


def _options_in(image: Any) -> tuple[str, ...]:
    """Return the brokers' addresses as an option. A broker-only node does not store them."""
    endpoints = [
        next(iter(broker.endpoints.values()))
        for broker in image.brokers.values()
        if broker.endpoints
    ]
    servers = [
        f"[{each.host}]:{each.port}" if ":" in each.host else f"{each.host}:{each.port}"
        for each in endpoints
    ]
    return ("--bootstrap-server", ",".join(servers)) if servers else ()
