"""The JSON files that Kafka's own tools read and write for partitions."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raftlog.base.text.decoding import NotText, read_text
from raftlog.clients.connection.errors import ClientError, file_error, file_errors


def read_plan(path: Path) -> list[Any]:
    """Read the partitions of a file of version 1. Raises ClientError."""
    try:
        document = json.loads(read_text(path))
    except (OSError, NotText) as error:
        raise file_error(path, error) from None
    except (ValueError, RecursionError) as error:
        raise ClientError(f"{path} is not JSON: {error}") from None
    items = document.get("partitions") if isinstance(document, dict) else None
    if not isinstance(items, list) or document.get("version", 1) != 1:
        raise ClientError(f'{path} is not like {{"version": 1, "partitions": […]}}')
    return items


def write_plan(path: Path, document: Mapping[str, Any]) -> None:
    """Write a plan to a new file.

    Raises ClientError if the file exists, because it may be the only way to undo an earlier move.
    """
    with file_errors(path), path.open("x", encoding="utf-8") as file:
        file.write(json.dumps(document) + "\n")
