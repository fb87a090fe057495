"""What the real S3 servers of tests and benchmarks have in common."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, Self

from raftlog.base.errors import StoreError
from raftlog.node.storage.stores.opening import open_url
from raftlog.ops.local.ports import HOST

BUCKET: Final = "archive"
READY_TIMEOUT_S: Final = 180


class S3Server(ABC):
    """A context manager. The server listens on loopback, and has one bucket and one key."""

    def __init__(self, directory: Path, port: int) -> None:
        self.directory = directory
        self.key_id = f"id{secrets.token_hex(8)}"
        self.secret = secrets.token_hex(20)
        self.endpoint = f"http://{HOST}:{port}"

    def settings(self, prefix: str, *, bucket: str = BUCKET) -> dict[str, str]:
        """Return the settings of a cluster whose archive is here."""
        return {
            "archive.url": f"s3://{bucket}/{prefix}",
            "archive.s3.endpoint": self.endpoint,
            "archive.s3.access.key.id": self.key_id,
            "archive.s3.secret.access.key": self.secret,
        }

    @abstractmethod
    def unfinished_uploads(self) -> int:
        """Return the number of multipart uploads that were neither completed nor aborted."""

    @abstractmethod
    def _start(self) -> subprocess.Popen[bytes]: ...

    def _create_bucket(self) -> None:  # noqa: B027 - `_start` may have done it
        """Raises OSError while the server is starting."""

    def __enter__(self) -> Self:
        self.directory.mkdir(parents=True, exist_ok=True)
        self.process = self._start()
        try:
            asyncio.run(self._wait_ready())
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def _run(self, command: Sequence[str], variables: Mapping[str, str]) -> subprocess.Popen[bytes]:
        program, *arguments = command
        # The empty environment keeps the user's keys and proxies away from it.
        with (self.directory / "log").open("ab") as log:
            return subprocess.Popen(
                [shutil.which(program) or program, *arguments],
                cwd=self.directory,
                env={"HOME": str(self.directory), **variables},
                stdout=log,
                stderr=log,
            )

    async def _wait_ready(self) -> None:
        settings = self.settings("ready")
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        store = open_url(settings["archive.url"], settings)
        while True:
            try:
                self._create_bucket()
                await store.put("first", b"x")
                # Once it has a volume, SeaweedFS makes writes wait until it is 15 s old.
                return await store.put("second", b"x")
            except (OSError, StoreError) as error:
                if self.process.poll() is not None or time.monotonic() > deadline_s:
                    raise RuntimeError(
                        f"the S3 server did not start ({error}); see {self.directory / 'log'}"
                    ) from None
            await asyncio.sleep(0.1)
