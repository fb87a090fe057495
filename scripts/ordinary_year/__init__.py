"""`scripts/year`: what happens to a small team's system within a year, without any disaster.

The shop runs as real processes on three nodes. Settings are the defaults, except that a slow node
is not taken for dead. Only time and sizes are compressed. Start in parts/application.py.

    run.py         the command: chooses the events, runs them, and prints a verdict for each
    parts/         the events, in one module for each part of the year
    event.py       what an event is
    world.py       all that an event can use
    programs.py    starts and stops the shop's processes
    customers.py   sends orders and clicks
    payments.py    the payment service, which can be slow or down

The three checks
    answers.py     bills, invoices and clicks are right; it shares no code with raftlog or the shop
    health.py      `doctor` and the logs report trouble, and are quiet otherwise
    costs.py       memory, descriptors, files and bytes read stay flat
"""
