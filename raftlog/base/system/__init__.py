"""Hides the differences between Linux, macOS and Windows.

No other package knows which system it runs on. Failures are OSErrors. Start with files.py or
processes.py.

Files:
  files.py            opens, reads, writes and syncs files; paths of any length
  file_systems.py     free space, preallocation, and syncing a whole file system
  kernel_flush.py     flushes a file with Linux's asynchronous I/O
  page_cache.py       finds out which pages of a file are cached; zero-copy sending
  cached_reads.py     reads from that cache without waiting for the disk
  locks.py            locks on files and directories, which end with their process
  file_identity.py    whether a path still names a file that is open
  permissions.py      owners and permissions of existing files
  descriptors.py      the limit and the list of open files

Processes:
  processes.py        starts, pauses and ends child processes
  forks.py            starts children as forks of a prepared process
  fork_server.py      that prepared process
  signals.py          stop signals and CPU timers
  background.py       moves a command into the background
  service_manager.py  tells systemd the state of this process
  loops.py            event loops, and their signal handlers
  clocks.py           clocks that no test has replaced
  memory.py           settings of the memory allocator; the limits of a process's memory
  memory_share.py     divides that memory among the brokers of one machine
  garbage.py          pauses garbage collection during a start
  threads.py          whether another thread waits in a call
  thread_pools.py     thread pools that also work after a fork

Network:
  sockets.py          binds, connects and passes sockets
  namespaces.py       Linux's network namespaces

The user's environment:
  terminal.py         standard input and output; log files
  pipes.py            output to a pipe whose reader may end first
  line_editing.py     history and completion for typed lines
  typed_lines.py      a terminal's limit for one line of input
  shells.py           quotes commands for the user's shell
  wheels.py           whether all packages can be installed without a compiler

posix_files.py, linux_answers.py and windows_*.py implement these modules for one kind of system.
"""
