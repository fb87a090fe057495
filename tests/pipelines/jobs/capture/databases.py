"""One database of a test's server."""

from __future__ import annotations

from typing import Any, NamedTuple

from clusters.postgres_server import PostgresServer


class Database(NamedTuple):
    server: PostgresServer
    name: str

    @property
    def url(self) -> str:
        return self.server.url(self.name)

    def run(self, *statements: str) -> list[tuple[Any, ...]]:
        """Run each statement in its own transaction, and return the rows of the last one."""
        with self.server.connect(self.name) as connection:
            for statement in statements:
                cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description is not None else []

    def value(self, query: str) -> Any:
        """Return the only value of a query."""
        ((value,),) = self.run(query)
        return value

    def drop(self) -> None:
        """Drop the database with its slots, of which a server has only a few."""
        slots = f"FROM pg_replication_slots WHERE database = '{self.name}'"
        with self.server.connect() as connection:
            connection.execute(f"SELECT pg_terminate_backend(active_pid, 60000) {slots}")
            connection.execute(f'DROP DATABASE "{self.name}" WITH (FORCE)')
