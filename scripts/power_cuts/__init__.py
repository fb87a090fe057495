"""`scripts/power-cuts`: raftlog on a real kernel and file system, whose power fails.

The cluster and its jobs run in a virtual machine. The shop, its checker and the mirror's target run
outside, so they remember what was acknowledged. Start in run.py.

    run.py              the command: the cuts, and the checks after each boot
    device_trial.py     the same without a virtual machine and jobs, on an imitated device
    guides.py           sets up the machine with the commands and files of the manual
    copies.py           checks the schemas, the mirror, the sinks and the archive
    read_lake.py        prints the sinks' tables, in the machine
    virtual_machine.py  boots the machine, runs commands in it, and cuts its power
    build-image         builds its disk
"""
