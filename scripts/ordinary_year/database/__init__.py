"""All that the part "database" needs: an application's database, and three copies of it.

The events are in ../parts/database.py.

    world.py       starts the database, the cluster and the jobs, and waits for the copies
    django_site.py applies the migrations of Django's own applications
    migrations.py  seeded random migrations
    load.py        writes to whichever tables there are
    checker.py     compares the copies with the source; it shares no code with raftlog
"""
