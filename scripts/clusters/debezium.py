"""Debezium's connector for PostgreSQL in a standalone Connect worker, for tests and benchmarks."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from clusters.postgres_server import HOST, PostgresServer
from raftlog.ops.local.files.node_files import write_properties
from raftlog.ops.local.ports import free_ports

MAIN_CLASS: Final = "org.apache.kafka.connect.cli.ConnectStandalone"
# With these settings, Debezium's events are closest to those of `raftlog capture`.
PROFILE: Final = {
    "decimal.handling.mode": "string",
    "time.precision.mode": "isostring",
    "interval.handling.mode": "string",
    "skipped.operations": "none",
    "key.converter": "org.apache.kafka.connect.json.JsonConverter",
    "key.converter.schemas.enable": "false",
    "value.converter": "org.apache.kafka.connect.json.JsonConverter",
    "value.converter.schemas.enable": "false",
    "value.converter.replace.null.with.default": "false",
}


def installed_classpath() -> str | None:
    return os.environ.get("DEBEZIUM_CLASSPATH")


def connector_settings(
    server: PostgresServer, database: str, *, prefix: str, partition_count: int = 1
) -> dict[str, str]:
    """Return the settings of a connector that copies all tables of a database."""
    return {
        **PROFILE,
        "name": "debezium",
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "plugin.name": "pgoutput",
        "database.hostname": HOST,
        "database.port": str(server.port),
        "database.user": "postgres",
        "database.dbname": database,
        "topic.prefix": prefix,
        "topic.creation.default.partitions": str(partition_count),
        "topic.creation.default.replication.factor": "1",
    }


def worker_arguments(directory: Path, servers: str, connector: Mapping[str, str]) -> list[str]:
    """Write the files of a worker, and return what follows the JVM's options in its command."""
    worker = {
        "bootstrap.servers": servers,
        "listeners": f"http://{HOST}:{free_ports(1)[0]}",
        "key.converter": PROFILE["key.converter"],
        "value.converter": PROFILE["value.converter"],
        "offset.storage.file.filename": str(directory / "offsets"),
        "plugin.discovery": "service_load",
    }
    arguments = [MAIN_CLASS]
    for name, properties in (("worker", worker), ("connector", connector)):
        path = directory / f"{name}.properties"
        write_properties(path, properties, heading=f"The {name} of Debezium.")
        arguments.append(str(path))
    return arguments


def is_streaming(server: PostgresServer) -> bool:
    """True if Debezium has ended its snapshot, and reads its slot."""
    query = "SELECT FROM pg_stat_replication WHERE application_name LIKE 'Debezium%' AND state = "
    with server.connect() as connection:
        return connection.execute(query + "'streaming'").fetchone() is not None
