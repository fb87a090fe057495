"""The sweep of one log, without a cluster: its history, one damage, and a crash point.

cases.py       combines them. Start here
checks.py      what must hold in each case
histories.py   how the log came to be, and the operations that a crash interrupts
damages.py     what happens to its files
limits.py      the cases that the manual excepts
ledger.py      what the log must contain. It imports nothing of raftlog
replica.py     a broker's own code for logs and repairs, on a simulated disk

journal_sweep.py is a sweep of its own: each operation on a log that uses the journal.
"""
