"""A real S3 server on loopback, for tests and benchmarks.

It is SeaweedFS, whose program `weed` must be on the PATH.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from http.client import HTTPConnection
from pathlib import Path
from typing import Final

from raftlog.ops.local.ports import HOST, free_ports

from .s3_server import BUCKET, READY_TIMEOUT_S, S3Server

VERSION: Final = "4.18"
MISSING: Final = "SeaweedFS is not installed: see tests/README.md"
SERVERS: Final = ("master", "volume", "filer", "s3")


def is_installed() -> bool:
    return shutil.which("weed") is not None


class Seaweed(S3Server):
    """Its key may use objects, but can't create buckets."""

    def __init__(self, directory: Path) -> None:
        self.ports = dict(
            zip(
                (f"{server}.port{kind}" for server in SERVERS for kind in ("", ".grpc")),
                free_ports(2 * len(SERVERS)),
                strict=True,
            )
        )
        super().__init__(directory, self.ports["s3.port"])

    def unfinished_uploads(self) -> int:
        return len(
            json.loads(self._ask_filer("GET", f"/buckets/{BUCKET}/.uploads/") or "{}").get(
                "Entries"
            )
            or ()
        )

    def _start(self) -> subprocess.Popen[bytes]:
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
        arguments = (f"-{name}={value}" for name, value in options.items())
        return self._run(["weed", "-logtostderr", "server", *arguments], {})

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        for port in self.ports.values():
            for socket in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):  # No option moves these.
                socket.unlink(missing_ok=True)

    def _create_bucket(self) -> None:
        self._ask_filer("POST", f"/buckets/{BUCKET}/")

    def _ask_filer(self, method: str, path: str) -> bytes:
        connection = HTTPConnection(HOST, self.ports["filer.port"], timeout=READY_TIMEOUT_S)
        try:
            connection.request(method, path, headers={"Accept": "application/json"})
            return connection.getresponse().read()
        finally:
            connection.close()
