"""`scripts/year`: what happens to a small team's system within a year, without any disaster.

The shop runs as real processes on three nodes with TLS and logins. Settings are the defaults,
except that a slow node is not taken for dead. Only time and sizes are compressed. The part
"machine" has a shop of its own, on a cluster of `raftlog up`. Start in parts/application.py.

    run.py           the command: chooses the events, runs them, and prints a verdict for each
    parts/           the events, in one module for each part of the year
    verdicts.py      prints the verdict of each event
    database_year.py runs the part "database"; database/ has all that it uses
    sites_year.py    runs the part "sites"; sites/ has all that it uses
    live_year.py     runs the part "live-figures"; live/ has all that it uses
    event.py         what an event is
    world.py         all that an event can use
    shop.py          the part of it that needs only a cluster's address
    machines.py      prepares the nodes, and runs the operator's commands
    box.py           the same for one machine; box_disk.py imitates its disk
    maintenance.py   stops and starts a node under load
    programs.py      starts and stops the shop's processes
    customers.py     sends orders and clicks
    warehouse.py     writes a compacted topic
    payments.py      the payment service, which can be slow or down

The checks. The first three share no code with raftlog or the shop.
    answers.py       bills, invoices and clicks are right
    keyed_topics.py  compaction and retention remove only what they may
    power.py         a power cut has taken nothing that was acknowledged
    health.py        `doctor` and the logs report trouble, and are quiet otherwise
    costs.py         memory, descriptors, files and bytes read stay flat
"""
