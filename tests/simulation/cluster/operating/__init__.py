"""Runs with an operator, who swaps disks, replaces machines and repeats commands during faults.

run.py       one run: begin here
plans.py     the events of a run, drawn from its seed
events.py    what happens to disks and machines
commands.py  administrative commands: repeated, cancelled, interrupted
machines.py  a cluster whose nodes run on machines that can be replaced
traffic.py   the clients that write and read
losses.py    the checker: where is each acknowledged record?
segments.py  reads the records on a disk, without raftlog's code
mutants.py   planted bugs that lose records
"""
