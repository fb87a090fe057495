"""How a request reaches its handler.

api.py          how an API is declared: start here
serving.py      connects the declarations with their handlers
router.py       passes each request to its handler
burst_limiter.py       spreads a burst of requests over several turns of the event loop
forwarding.py   sends a broker's requests on to the active controller
quotas.py       slows down clients that exceed a quota
"""
