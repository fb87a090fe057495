"""A local cluster of Apache Kafka nodes, to compare raftlog with.

It uses the jars from Maven and free ports. Needs java and mvn.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar, Final

from clusters.local_cluster import LocalCluster, Node
from raftlog.base.config.loading import load
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.ops.datadir import plugin_settings
from raftlog.ops.datadir.migration import OWN_SETTINGS
from raftlog.ops.local.files.node_files import write_properties

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests" / "conformance"))

from matrix.programs import JVM, KAFKA, Java, Skipped, tiered_storage_plugin

__all__ = ["JVM", "KAFKA", "KafkaCluster", "Skipped", "TieredKafkaCluster"]

# The JVM options of Kafka 4's bin/kafka-server-start.sh, without garbage collector logging.
HEAP: Final = ("-Xmx1G", "-Xms1G")
OPTIONS: Final = (
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-Djava.awt.headless=true",
)


def format_storage(jars: str, config: Path, *, cluster_id: str) -> None:
    tool = [*JVM, "-cp", jars, "kafka.tools.StorageTool", "format"]
    options = [f"--cluster-id={cluster_id}", f"--config={config}"]
    subprocess.run([*tool, *options], check=True, capture_output=True)


def server_command(jars: str, config: Path, *options: str) -> list[str]:
    return ["java", *HEAP, *OPTIONS, *options, "-cp", jars, "kafka.Kafka", str(config)]


class KafkaCluster(LocalCluster):
    """A LocalCluster with Apache Kafka nodes. Call `fetch` first."""

    name: ClassVar[str] = f"Apache Kafka {KAFKA}"
    jars: ClassVar[str] = ""

    @classmethod
    def fetch(cls, directory: Path) -> None:
        """Download Kafka's jars. Raises Skipped if java or mvn is missing."""
        java = Java()
        java.prepare(directory)
        cls.jars = java.jars

    def __init__(
        self, count: int = 3, *, settings: Mapping[str, str] | None = None, **options: Any
    ) -> None:
        own = {
            "controller.listener.names": "CONTROLLER",
            "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT",
        }
        super().__init__(count, settings={**own, **(settings or {})}, **options)

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        write_properties(node.config, settings, heading=f"Node {node.node_id}.")
        format_storage(self.jars, node.config, cluster_id=cluster_id)

    def command(self, node: Node) -> list[str]:
        return server_command(self.jars, node.config)


class TieredKafkaCluster(KafkaCluster):
    """A KafkaCluster with Aiven's plugin on the directory in `archive.url`.

    It is set up as `raftlog migrate to-kafka` does.

    Call `fetch` first.
    """

    @classmethod
    def fetch(cls, directory: Path) -> None:
        super().fetch(directory)
        cls.jars += f":{tiered_storage_plugin(directory / 'plugin')}"

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        others = {
            name: value for name, value in settings.items() if not name.startswith(OWN_SETTINGS)
        }
        super().prepare(
            node,
            plugin_settings.for_kafka(others, load(overrides=settings), MetadataImage()).settings,
            cluster_id=cluster_id,
        )
