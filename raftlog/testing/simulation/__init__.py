"""Deterministic simulation: a whole cluster in one process, under a virtual clock.

All faults and all random choices follow from a seed, so every run can be repeated. Start reading at
`simulate.py`.

The simulated cluster. raftlog's own simulation, in `tests/simulation/cluster`, adds more faults and
checks to it.

cluster.py            real nodes on the simulated clock, network, disks and object store
virtual_time.py       the event loop: instead of waiting for a timer, its clock jumps to it
simulated_network.py  connections in memory, with delays, packet loss and partitions
memory_files.py       a disk in memory, which can lose what was not synced
memory_store.py       an object store in memory, which can be slow, fail or corrupt data
schedule.py           draws the faults of a run from its seed
nemesis.py            injects these faults
shrink.py             reduces a failing run to the few faults that matter

A user's program, together with such a cluster:

simulate.py           the function that users call, and what a program may do
example.py            a service with a bug that the simulation finds
run.py                the `Run` object that the program gets, and its fake database
checks.py             ready-made checks, such as `at_least_once`
program_run.py        one run, from the start of the nodes to the checks
process.py            a simulated process, which can crash at any `await`
program_faults.py     the faults of the program
program_loop.py       puts the program's connections and servers on the simulated network
determinism.py        replaces the program's clocks and random sources
changes.py            observes the program's writes, offset commits and transactions
blocking.py           interrupts a program that blocks the event loop
"""
