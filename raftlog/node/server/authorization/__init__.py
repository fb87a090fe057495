"""Checks requests against the ACLs, and hides the parts of responses that a client may not see.

Each API declares the permissions that it needs, and the checks are wrapped around its handler. A
few handlers, such as those of Produce and Fetch, ask `Access` themselves.

needs.py          start here: how an API declares the permissions that it needs
items.py          checks the items of a request one by one, such as its topics
guards.py         custom checks for the APIs whose rules can't be declared
token_guards.py   the custom checks for delegation tokens
access.py         asks the authorizer about a request, and logs denials

Without `authorizer.class.name`, nothing is checked.
"""
