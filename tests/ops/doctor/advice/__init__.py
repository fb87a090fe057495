"""The table of `doctor`'s advice. Each row causes a problem, and follows what `doctor` prints.

A row is a test with the decorator `row`, which names its problem code. `Stage.follow` runs the
printed commands through the command line. It then checks that the problem is gone, that no other
one has appeared, and that nothing else is lost. Start in stage.py.

    stage.py            a cluster, its simulated disks, and an operator who follows advice
    holdings.py         what a cluster holds, to find out what a command has cost
    table.py            the decorator, and the advice that is followed elsewhere or is no command
    test_table.py       fails if a problem code has no row
    test_*.py           the rows, by subject
"""
