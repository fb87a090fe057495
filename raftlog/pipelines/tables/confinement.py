"""A sandbox for the queries of users who have no rights on this machine.

Such a query can't reach a file or a network address, and can't change a setting. Only its
time zone stays open, because that is known only once its topics are.
"""

from __future__ import annotations

from typing import Any, Final

from raftlog.clients.connection.errors import InvalidArgument

# Other table functions read files, describe the machine, run text as SQL, or change settings
# despite the lock, as enable_logging does.
TABLE_FUNCTIONS: Final = ("generate_series", "json_each", "json_tree", "range", "unnest")
# A query can read every setting. DuckDB fills these from the environment, or with paths of this
# machine.
BLANKED: Final = (
    "http_proxy",
    "http_proxy_username",
    "http_proxy_password",
    "secret_directory",
    "home_directory",
    "temp_directory",
)


def confine(database: Any, *, memory_bytes_max: int) -> None:
    """Lock a new database.

    DuckDB's limit of memory does not count single large values, so the caller must also watch the
    process.
    """
    for setting in (
        f"memory_limit = '{memory_bytes_max:d}B'",
        "threads = 1",
        *(f"{name} = ''" for name in BLANKED),
        "allow_community_extensions = false",
        "allow_persistent_secrets = false",
        "enable_external_access = false",
        "disabled_filesystems = 'LocalFileSystem'",
        "allowed_configs = ['TimeZone']",
        # This comes last, because no other setting can be changed after it.
        "lock_configuration = true",
    ):
        database.execute(f"set {setting}").fetchall()


def check_node(node: dict[str, Any]) -> None:
    """Raise InvalidArgument if a parsed node calls a table function that is not allowed."""
    if node.get("type") != "TABLE_FUNCTION":
        return
    name = str(node["function"].get("function_name")).lower()
    if name not in TABLE_FUNCTIONS:
        raise InvalidArgument(
            f"a query here reads only topics, so it can't use {name}; "
            f"the table functions are {', '.join(TABLE_FUNCTIONS)}"
        )
