"""The child processes of `raftlog up` and of the runners of jobs.

processes.py       starts and stops child processes
kept_process.py    restarts a child process for ever
mailbox.py         lets a command ask a process to read its file again
variables_file.py  reads the variables of jobs from jobs.env
"""
