"""The files of the metadata log.

journal.py     the log: start here
snapshots.py   .checkpoint files
state_file.py, sync_mark.py    the term and the vote; how far the log was on disk
batch_scan.py  finds the intact batches of a file; log_checks.py and snapshot_checks.py check the
               rest
adoption.py    takes over the logs of Apache Kafka's controllers
"""
