"""Storage: partition logs on disk, in Kafka's format, and access to the archive.

Start with manager.py, then read directories/directory.py and log/log.py. A node has one
`LogManager`, which has a `LogDirectory` for each entry of `log.dirs`. A directory has a `Log` for
each partition, and a log consists of segments.

manager.py     all logs of a node: where a new log goes, and what happens when a disk fails
directories/   one log directory: startup, checkpoints, background flushes, deletion, shutdown
log/           the log of one partition: append, read, flush, truncate, recover, repair
journal/       makes the newest records of all logs in a directory durable with one flush
segments/      the segments of a log, and their indexes
reads/         reads for one purpose: consumers, timestamps, zero-copy, uploads
compaction/    the log cleaner
damage/        inspects a damaged segment, and salvages its intact batches
side_files/    the small files: checkpoints, the inventory, flush marks, and their checksums
disk/          access to files: open handles, free space, locked files, syncs
archive/       reads the objects of an archive, and takes an archive over
stores/        the object stores that hold an archive: S3 buckets and directories
"""
