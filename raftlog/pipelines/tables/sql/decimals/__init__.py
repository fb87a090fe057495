"""Keeps all digits where two decimals meet, as in CASE or UNION. Start in widening.py.

If two decimal types need more than 38 digits together, DuckDB gives up digits after the point. That
is common: a captured `numeric` and each sum have 38 digits. So DuckDB's plan is searched for
such rounding, and only a query that has it gets casts.

widening.py   adds the casts, or refuses
meetings.py   finds the places in a query at which values get a common type
scales.py     chooses the types that keep all digits
plans.py      reads the types and the rounding casts from DuckDB's plan
stand_ins.py  replaces the tables for that plan
"""
