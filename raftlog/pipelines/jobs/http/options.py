"""The options of an input, and the limits of its requests."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.librdkafka_producer.partitioners import choose_partitioner
from raftlog.pipelines.job_state.owners import is_bookkeeping

from .signatures import SCHEMES

TOPIC: Final = re.compile(r"[A-Za-z0-9._-]{1,249}")
BODY_BYTES_MAX: Final = 16 * 2**20  # Also after unpacking.
MESSAGE_BYTES_MAX: Final = BODY_BYTES_MAX + 2**20  # A record also has a key and headers.


@dataclass(frozen=True, kw_only=True)
class HttpOptions:
    """`raftlog http` describes the fields. Creating one raises InvalidArgument."""

    topics: tuple[str, ...]
    host: str = "127.0.0.1"
    port: int
    has_only_objects: bool = False
    key_field: str | None = None
    partitioner: str | None = None
    kept_headers: Sequence[str] = ()
    origins: Sequence[str] = ()
    verify: str | None = None
    secret_file: Path | None = None
    is_public: bool = False
    certificate: Path | None = None

    def __post_init__(self) -> None:
        for topic in self.topics:
            if not TOPIC.fullmatch(topic):
                raise InvalidArgument(
                    f"{topic!r} is not a topic's name; name each topic by itself, "
                    "with letters, digits, `.`, `_` and `-`"
                )
            if is_bookkeeping(topic):
                raise InvalidArgument(f"{topic} is an internal topic; choose another one")
        choose_partitioner(self.partitioner, {})
        if self.verify not in (None, *SCHEMES):
            raise InvalidArgument(f"--verify must be one of {', '.join(SCHEMES)}")
        if self.is_public and (self.verify or self.secret_file):
            raise InvalidArgument("--public lets everybody write; leave it out to use a secret")

    def url(self, port: int) -> str:
        scheme = "http" if self.certificate is None else "https"
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{scheme}://{host}:{port}"

    @property
    def instance(self) -> str:
        """With a fixed port, a new process has the same value, and replaces the old reports."""
        return f"{self.host}:{self.port}" if self.port else os.urandom(8).hex()
