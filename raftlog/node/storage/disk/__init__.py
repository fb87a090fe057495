"""Access to the operating system's files. Nothing here knows the format of a log.

files.py                opens, reads, writes and syncs files (`environment.Files`). Start here
guarded_files.py        refuses writes to a directory that was deleted or replaced under the node
handles.py              limits the number of open segment files; the directory of one log
file_ranges.py          ranges of a file that are sent with zero-copy, and the pins that they hold
file_systems.py         syncs a whole file system with one call
sync_threads.py         the threads that wait for fsyncs
kernel_syncs.py         lets Linux run the fsyncs of a journal without a thread
disk_waits.py           lists the operations that wait for a disk, and times the flushes
locked_files.py         waits for files that another program has open on Windows
spare_descriptors.py    a reserve of file descriptors for when the process has run out
free_space.py           checks that a disk has room for a copy of a file
room.py                 lets writes wait while the disk is full
spare_files.py          lets a controller store its vote on a disk without any room
spare_space.py          a reserve for writes to a disk that another program has filled
"""
