"""A whole cluster in one process, under a virtual clock.

All faults and all random choices follow from a seed.

A cluster. The simulation of raftlog itself has more faults and checks, in
`tests/simulation/cluster`:

virtual_time.py       the event loop: instead of waiting for a timer, its clock jumps to it
simulated_network.py  connections in memory, with delays, losses and partitions
memory_files.py       a disk in memory, which can lose what was not synced
memory_store.py       an object store in memory, which can be slow, fail and lie
cluster.py            real nodes on these
schedule.py           the faults of a run, drawn from its seed
nemesis.py            injects them
shrink.py             reduces a failing run to the few faults that matter

A program of a user, together with such a cluster:

simulate.py           begin here: what users call, and what a program may do
example.py            a service with a bug that the simulation finds
run.py, checks.py     what the program gets; ready-made checks
program_run.py        one run, from the start of the nodes to the checks
process.py            a process that can crash at any `await`
program_faults.py     the faults of the program
program_loop.py       connections and servers of the program; determinism.py: its clock and random
                      numbers
changes.py            what the program changes in the cluster
blocking.py           ends a program that blocks
"""
