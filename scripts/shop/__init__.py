"""A small shop, to copy as the start of your own application.

The guide "Build an application" explains it: `raftlog docs application`.

    events.py          the topics, and what their records look like
    web.py             the web service, which publishes orders and clicks
    billing.py         the workers, which send a bill for each order
    invoices.py        writes an invoice for each order, in transactions
    settings.py        addresses, the login and logging
    demo_payments.py   a payment service for trying the shop
    test_shop.py       tests with a real cluster
"""
