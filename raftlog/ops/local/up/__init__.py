"""Runs a whole cluster on this machine, for `raftlog up`, `status` and `down`.

Start with up.py, which opens and runs the cluster. up_options.py has its options.

Before the nodes start:
  cluster_files.py  writes and checks the files of all nodes, with the help of the modules below
  unready_nodes.py  finds settings with which a broker would never become ready
  setting_losses.py previews the records that `--set` makes deletable
  first_start.py    cleans up after a failed first start
  last_start.py     stores the nodes and ports of the last start
  base_port.py      moves the cluster to other ports
  advertised_host.py follows the machine to a new address
  added_nodes.py    adds brokers, and reassigns partitions to them
  lost_nodes.py     detects and replaces nodes that have lost their files

While they run:
  supervisor.py     restarts nodes that crash
  up_watch.py       polls the state of the cluster
  archive_watch.py  checks that the cluster can use its archive
  side_services.py  runs the schema registry and the console (lazy_console.py)
  local_jobs.py     runs the jobs of the directory's jobs.toml
  reload_requests.py   asks the runners of a file to read it again
  background_build.py  compiles the modules for the next start
  running.py        locks the directory, and lets another process stop the cluster
  default_record.py lets commands without an address find all nodes
  status.py         reports the state to another process

After they stop:
  last_uploads.py   warns if the archive lacks records
"""
