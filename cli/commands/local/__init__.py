"""The commands that work on this machine, one file each.

Their logic is in `raftlog.ops.local`, `raftlog.ops.datadir` and `raftlog.ops.restore`.

up.py, status.py, down.py  run, show and stop a cluster on this machine: start with up.py
status_jobs.py             the jobs that `status` shows
up_view.py                 prints what happens while `up` runs
options.py                 the option --dir of these commands and of `restore`
start.py, service.py       run a node; print its systemd unit
restore.py                 make a new cluster from an archive
disk.py                    accept a new disk, or free a full one
log.py                     print data files; restore or discard records that were set aside
certificates.py            issue the certificate of a node
migrate.py                 prepare a node's directory for Apache Kafka or for raftlog
"""
