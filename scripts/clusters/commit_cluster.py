"""A local cluster whose nodes run another commit of raftlog, to compare the working tree with.

Needs git.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import ClassVar, Final

from clusters.local_cluster import LocalCluster, Node
from raftlog.clients.connection.errors import ClientError

TREE: Final = Path(__file__).resolve().parents[2]


class CommitCluster(LocalCluster):
    """A LocalCluster with the nodes of a commit. Call `check_out` first."""

    tree: ClassVar[Path]

    @classmethod
    def check_out(cls, commit: str, directory: Path) -> None:
        """Put the packages of a commit into a new directory. Raises ClientError."""
        archive = subprocess.run(
            ["git", "archive", "--", commit, "raftlog", "cli"],
            cwd=TREE,
            capture_output=True,
            check=False,
        )
        if archive.returncode:
            raise ClientError(archive.stderr.decode().strip())
        directory.mkdir()
        subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
        (directory / "cli").rename(directory / "raftlog_cli")
        subprocess.run([sys.executable, "-m", "compileall", "-q", str(directory)], check=True)
        cls.name = f"commit {commit}"
        cls.tree = directory

    def command(self, node: Node) -> list[str]:
        return ["env", f"PYTHONPATH={self.tree}", *super().command(node)]
