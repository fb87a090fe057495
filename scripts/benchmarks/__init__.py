"""The measurements of `scripts/bench`.

Start in cluster.py; client.py has the clients that they share.

release.py measures the published comparison with Apache Kafka. Its rows are in release_loads.py,
and release_page.py writes them into the manual and README.

traffic/ measures keyed records over many partitions, with groups that read them.

beside_kafka.py lists all workloads that can be compared with Apache Kafka. They get their clusters
from shared.py, and their steps from comparing.py and warming.py. results.py saves their samples.

requests.py and replication.py measure small writes. floor.py and replicated_floor.py are the least
that Python can do for them. floors.py compares the latter with raftlog and Apache Kafka.

aged.py, aged_starts.py and read_costs.py start nodes on files that aged_data.py has written.

archive.py lists the measurements of the archive. They are in archive_traffic.py and
archive_starts.py, and share archive_clusters.py.

mirror.py measures `raftlog mirror`. Its clusters and programs are in mirror_setup.py, and its long
link is delayed_link.py.

faults/ runs chaos scenarios on raftlog and on Apache Kafka.

memory.py runs the rows of memory_rows.py: the clients of memory_clients.py against the nodes of
memory_node.py, which have a memory limit.

pipeline_map.py measures the console's map.

http_input.py measures `raftlog http` beside the applications of http_yardsticks.py.

interfaces.py times the cases of interfaces_cases.py and interfaces_options.py with
interfaces_runner.py. Their rows are in interfaces_data.py, and their scripts in
interfaces_programs.py.

disk.py measures a durable cluster on an imitated device.

queues.py measures `raftlog.work` beside NATS JetStream, Celery and FastStream.

postgres.py measures `raftlog capture` and its sinks, with postgres_setup.py and postgres_copies.py.
postgres_view.py measures a view of a captured table, and postgres_changes.py one change in it.

continuous.py measures `raftlog sql --into` beside continuous_quix.py, with continuous_setup.py.
"""
