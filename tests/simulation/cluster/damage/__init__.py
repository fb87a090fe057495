"""Damage to stored files, as one more fault of the simulation.

plans.py     when it strikes. Start here
wounds.py    what it strikes: the fault model
harms.py     what it does to a file
stored.py    reads the files of a disk, without raftlog's code
consent.py   the unclean election that the operator has to ask for
watch.py     the checks
scenes.py    scripted runs, for what random runs would meet too rarely
mutants.py   a planted bug for each rule of the repair
"""
