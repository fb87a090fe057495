"""A local cluster whose nodes use compiled modules.

A full build of the tree is reused. A new one is kept in build/compiled, where other nodes do not
look.
"""

from __future__ import annotations

from pathlib import Path
from typing import ClassVar, Final

from clusters.local_cluster import LocalCluster, Node
from raftlog.base import compiled
from raftlog.compile import build

HOME: Final = Path(__file__).resolve().parents[2] / "build" / "compiled"


class CompiledCluster(LocalCluster):
    """A LocalCluster with compiled nodes. Call `compile` first."""

    is_measured: ClassVar[bool] = True  # False if the benchmarks leave compiled nodes out.
    home: ClassVar[str] = str(HOME)

    @staticmethod
    def compile() -> None:
        """Compile the modules unless this source has a full build, which takes some minutes.

        Raises CompileError.
        """
        name = compiled.build_name()
        homes = (compiled.home(), compiled.PACKAGE / compiled.DEFAULT_HOME)
        home = next((each for each in homes if compiled.is_whole(each / name)), HOME)
        build(home)
        CompiledCluster.home = str(home.resolve())

    def command(self, node: Node) -> list[str]:
        return ["env", f"{compiled.VARIABLE}={self.home}", *super().command(node)]


class SourceCluster(CompiledCluster):
    """A LocalCluster whose nodes run the source, as on a machine without a compiler."""

    home: ClassVar[str] = compiled.OFF
