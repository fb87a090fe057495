"""All that the part "sites" uses. Its events are in ../parts/sites.py.

world.py        two sites, the operator's commands, and the mirror's job
link.py         the link to the first site, which can go down
office.py       takes orders, writes their invoices, and checks both
moving_shop.py  the shop with its queue, queries and sinks, and their recount
"""
