"""What differs between Linux, macOS and Windows.

No other package knows which system it runs on. Failures are OSErrors.

files.py            opens, reads, writes and syncs files; paths of any length
posix_files.py, windows_files.py    the two implementations of files.py
windows_paths.py    spells paths so that Windows takes them literally
file_systems.py     free space; reserves room; syncs a whole file system
page_cache.py       what of a file is in memory; sends it to a socket
locks.py            locks on files and directories, which end with their process
permissions.py      owners and permissions of existing files
wheels.py           whether all packages can be installed
service_manager.py  tells systemd the state of this process

processes.py        starts, pauses and ends children          signals.py       how a process is asked to stop
background.py       moves a command into the background       descriptors.py   the limit and the list of open files
loops.py            event loops, and signals on them          clocks.py        clocks that no test has replaced
sockets.py          binds, connects and passes sockets        namespaces.py    Linux's network namespaces
terminal.py         standard input and output; log files      shells.py        commands for the user's shell
line_editing.py     history and completion for typed lines
linux_answers.py, windows_loop.py, windows_processes.py       parts of these that only one system can import
"""
