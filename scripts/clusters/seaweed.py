"""A real S3 server on loopback, for tests and benchmarks.

It is SeaweedFS, whose program `weed` must be on the PATH.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import shutil
import subprocess
import time
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

from raftlog.errors import StoreError
from raftlog.local.ports import HOST, free_ports
from raftlog.storage.stores.opening import open_url

VERSION: Final = "4.18"
MISSING: Final = "SeaweedFS is not installed: see tests/README.md"
BUCKET: Final = "archive"
READY_TIMEOUT_S: Final = 180
SERVERS: Final = ("master", "volume", "filer", "s3")


def is_installed() -> bool:
    return shutil.which("weed") is not None


class Seaweed:
    """A context manager.

    The server has one bucket, and one key that may use objects but can't create buckets.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.key_id = f"id{secrets.token_hex(8)}"
        self.secret = secrets.token_hex(20)
        self.ports = dict(
            zip(
                (f"{server}.port{kind}" for server in SERVERS for kind in ("", ".grpc")),
                free_ports(2 * len(SERVERS)),
                strict=True,
            )
        )
        self.endpoint = f"http://{HOST}:{self.ports['s3.port']}"

    def settings(self, prefix: str, *, bucket: str = BUCKET) -> dict[str, str]:
        """Return the settings of a cluster whose archive is here."""
        keys = {
            "archive.s3.access.key.id": self.key_id,
            "archive.s3.secret.access.key": self.secret,
        }
        return {
            "archive.url": f"s3://{bucket}/{prefix}",
            "archive.s3.endpoint": self.endpoint,
            **keys,
        }

    def unfinished_uploads(self) -> int:
        """Return the number of multipart uploads that were neither completed nor aborted."""
        return len(
            json.loads(self._ask_filer("GET", f"/buckets/{BUCKET}/.uploads/") or "{}").get(
                "Entries"
            )
            or ()
        )

    def __enter__(self) -> Seaweed:
        self.directory.mkdir(parents=True, exist_ok=True)
        user = {
            "name": "raftlog",
            "credentials": [{"accessKey": self.key_id, "secretKey": self.secret}],
            "actions": ["Read", "Write", "List"],
        }
        (self.directory / "s3.json").write_text(
            json.dumps({"identities": [user]}), encoding="utf-8"
        )
        options = {
            **self.ports,
            **{
                "ip": HOST,
                "ip.bind": HOST,
                "dir": ".",
                "master.peers": "none",
                "master.telemetry": "false",
                "master.volumeSizeLimitMB": 4096,
            },
            **{
                "volume.max": 32,
                "volume.minFreeSpace": 0,
                "filer": "true",
                "filer.localSocket": "filer.sock",
            },
            **{
                "s3": "true",
                "s3.config": "s3.json",
                "s3.port.iceberg": 0,
                "s3.iam": "false",
                "s3.localSocket": "s3.sock",
            },
        }
        command = [
            shutil.which("weed") or "weed",
            "-logtostderr",
            "server",
            *(f"-{name}={value}" for name, value in options.items()),
        ]
        # The empty environment keeps the user's keys and proxies away from it.
        with (self.directory / "log").open("ab") as log:
            self.process = subprocess.Popen(
                command,
                cwd=self.directory,
                env={"HOME": str(self.directory)},
                stdout=log,
                stderr=log,
            )
        try:
            asyncio.run(self._wait_ready())
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        for port in self.ports.values():
            for socket in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):  # No option moves these.
                socket.unlink(missing_ok=True)

    async def _wait_ready(self) -> None:
        settings = self.settings("ready")
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        store = open_url(settings["archive.url"], settings)
        while True:
            try:
                self._ask_filer("POST", f"/buckets/{BUCKET}/")
                await store.put("first", b"x")
                # Once it has a volume, the server makes writes wait until it is 15 s old.
                return await store.put("second", b"x")
            except (OSError, StoreError) as error:
                if self.process.poll() is not None or time.monotonic() > deadline_s:
                    raise RuntimeError(
                        f"SeaweedFS did not start ({error}); see {self.directory / 'log'}"
                    ) from None
            await asyncio.sleep(0.1)

    def _ask_filer(self, method: str, path: str) -> bytes:
        connection = HTTPConnection(HOST, self.ports["filer.port"], timeout=READY_TIMEOUT_S)
        try:
            connection.request(method, path, headers={"Accept": "application/json"})
            return connection.getresponse().read()
        finally:
            connection.close()
