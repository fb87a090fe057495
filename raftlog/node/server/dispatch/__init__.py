"""How a request reaches its handler.

A connection passes each request to the router of its listener. The router applies the burst limit
and the quotas, checks the version and the permission for the cluster, and calls the handler.

api.py             start here: how an API is declared
serving.py         builds the routers and listeners from the declarations and their handlers
router.py          passes each request to its handler, and encodes the reply or the error
burst_limiter.py   spreads a burst of requests over several turns of the event loop
forwarding.py      forwards requests from a broker to the active controller
isolation.py       makes the clients of an isolated broker ask another one
quotas.py          throttles clients that exceed a quota
"""
