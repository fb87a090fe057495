"""The contract of all readers: after any event, each continues exactly, or says what is lost.

It uses only what users have: commands, jobs, `Admin` and `work`. Start in table.py.

    table.py      what each reader must do after each event
    events.py     the columns
    readers.py    the rows
    rule.py       checks the answer, the status and `doctor`, and follows the advice
    world.py      the clusters of one event, which all readers meet together
    programs.py   what runs in a reader's process
    planted.py    takes a check out, which the contract must notice
    processes.py  processes that start quickly; preloaded.py has their imports
    arrival/      another contract: a step is green only if its data arrives
    control/      the same jobs under real runners: pause, restart, reload and accepted losses
"""
