"""A local cluster whose nodes run another commit of raftlog, to compare the working tree with.

Needs git.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import ClassVar, Final

from clusters.local_cluster import LocalCluster, Node
from raftlog.base import compiled
from raftlog.clients.connection.errors import ClientError

TREE: Final = Path(__file__).resolve().parents[2]
BUILDS: Final = TREE / "build" / "compiled-commit"


class CommitCluster(LocalCluster):
    """A LocalCluster with the nodes of a commit. Call `check_out` first."""

    tree: ClassVar[Path]
    variables: ClassVar[list[str]]  # The nodes get these environment variables.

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
        cls.variables = [f"PYTHONPATH={directory}"]

    @classmethod
    def compile(cls) -> None:
        """Give the nodes a full build, which is kept for the next run. Raises ClientError."""
        cls.variables = [*cls.variables, f"{compiled.VARIABLE}={BUILDS}"]
        command = ["env", *cls.variables, sys.executable, "-P", "-m", "raftlog.compile"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise ClientError(done.stderr.strip())

    def command(self, node: Node) -> list[str]:
        return ["env", *self.variables, *super().command(node)]
