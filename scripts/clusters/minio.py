"""MinIO on loopback, a second real S3 server for tests. Its program must be on the PATH."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Final

from raftlog.ops.local.ports import HOST, free_ports

from .s3_server import BUCKET, S3Server

VERSION: Final = "2025.01.20.14.49.07"
MISSING: Final = "MinIO is not installed: see tests/README.md"


def is_installed() -> bool:
    return shutil.which("minio") is not None


class Minio(S3Server):
    def __init__(self, directory: Path) -> None:
        (self._port,) = free_ports(1)
        super().__init__(directory, self._port)

    def unfinished_uploads(self) -> int:
        return len(list(self.directory.glob("data/.minio.sys/multipart/*/*/xl.meta")))

    def _start(self) -> subprocess.Popen[bytes]:
        (self.directory / "data" / BUCKET).mkdir(parents=True, exist_ok=True)
        variables = {
            "MINIO_ROOT_USER": self.key_id,
            "MINIO_ROOT_PASSWORD": self.secret,
            "MINIO_BROWSER": "off",
            "MINIO_UPDATE": "off",  # Otherwise it asks its makers for a newer release.
        }
        return self._run(["minio", "server", "data", f"--address={HOST}:{self._port}"], variables)
