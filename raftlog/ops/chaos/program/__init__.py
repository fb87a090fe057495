"""Tests the user's own program in a chaos run, from outside.

The run expects some records, and looks for their ids where the program should put them. It knows
the expected ones because it has written them to the program's input, or because the program has
printed their ids. Start with trial.py.

plan.py       what the user has said about the program
trial.py      starts the program, learns its behaviour without faults, and collects the results
instances.py  its processes and their output
feed.py       writes numbered records to its input
arrivals.py   finds ids in its output topic, in its printed lines, or with a command of the user
tap.py        the proxy between it and the brokers, which can hold requests and drop answers
traffic.py    what its requests have shown: acks, idempotence, transactions and commits
actions.py    the faults that aim at it
ledger.py     PURE: finds the lost, repeated and reordered records
verdict.py    PURE: the result in words, with the fault and the evidence for each bad record
"""
