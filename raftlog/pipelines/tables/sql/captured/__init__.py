"""Gives captured columns the meaning that they have in PostgreSQL, or refuses. Start in queries.py.

Columns keep their types. Only the expressions that need it get a conversion.
A conversion is a template of SQL, in which `_0`, `_1` and so on stand for the operands.
The tracer carries a `Traced` for each expression. Here that maps `()` to the `Meaning` of the value
itself, and `(ITEM,)` to that of an array's items. It is empty if nothing is known.

queries.py      follows the columns through a query, with the tracer of ../tracing.py
expressions.py  finds what each expression does with them
texts.py        compares and converts the types that are held as text
collations.py   chooses the columns that are sorted with a collation
literals.py     spells compared literals as PostgreSQL prints them
numbers.py      multiplies, divides and casts exact numbers
quotients.py    the macros that divide numerics
floats.py       converts arithmetic on a `real`, and divisions of doubles
known.py        the list of the uses that give PostgreSQL's answer
matching.py     finds an expression in that list
unlisted.py     finds all other uses
editor.py       what these share: the syntax trees and the refusals
"""
