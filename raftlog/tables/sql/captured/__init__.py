"""Gives captured columns the meaning that they have in PostgreSQL, or warns. Start in queries.py.

Columns keep their types. Only the expressions that need it get a conversion.

queries.py      follows the columns through a query, with the tracer of ../tracing.py
expressions.py  finds what each expression does with them
texts.py        compares and converts the types that are held as text
numbers.py      multiplies numerics, and warns of arithmetic that differs
editor.py       what these share: the syntax trees and the warnings
"""
