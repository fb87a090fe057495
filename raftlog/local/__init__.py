"""Prepares, runs and repairs nodes on this machine.

Start with up.py (a whole cluster) or new_node.py (one node of several machines).

A whole cluster, for `raftlog up`, `status` and `down`:
  up.py             opens and runs it                      up_options.py    its options
  cluster_files.py  writes and checks its files            running.py       its lock; stops it from another process
  supervisor.py     restarts nodes that crash              status.py        its state, for another process
  up_watch.py       asks the nodes for their state         side_services.py        runs the console (lazy_console.py) and the registry
  first_start.py    cleans up after a failed first start   last_start.py    what the last start has noted
  base_port.py      moves its ports                        added_nodes.py        adds nodes
  lost_nodes.py       notices lost nodes                     last_uploads.py  whether its stop has left records out of the archive
  archive_watch.py  whether it can use its archive

A new cluster from an archive:
  procedure.py        the order of the steps                 target_directory.py its options and its directory
  access.py  its certificates and users

One node:
  new_node.py       prepares it from options               joining.py       prepares it for a running cluster
  neighbours.py     finds nodes that have not started      certificates.py  issues its certificate again
  new_disk.py       accepts a new disk                     lost_quorum.py   recovers a lost quorum on it
  replacing.py      prepares it in place of a lost node    kafka_migration.py      writes its settings for Apache Kafka, or the reverse
  full_disk.py      frees a full disk
  systemd_unit.py           its unit for systemd                   service_options.py  checks the options of `start` for services

A machine with several brokers:
  machine_files.py  their settings and directories         machine_run.py   runs them as one service

Used by all:
  node_files.py     the settings and meta.properties       moved_paths.py         corrects paths after a move or copy
  protection.py     the folder `security`                  authority.py     the certificate authority
  processes.py      starts and stops processes             ports.py         finds free ports
  prometheus.py     the configuration of Prometheus        grafana.py       the dashboard for Grafana
  login_files.py    client properties for a user or a token
  archive_options.py  the settings of `--archive`; checks the store
"""
