"""Divides numerics as PostgreSQL does. DuckDB would divide them as doubles.

The operands are divided as scaled integers. PostgreSQL rounds a quotient to at least 16 significant
digits, which it estimates from the first groups of four digits (`select_div_scale` in numeric.c).
"""

from __future__ import annotations

from typing import Final

SCALE: Final = (
    20  # PostgreSQL gives more decimals only to a quotient below 0.0001, or to an operand.
)

# A macro would compute an argument for each use, so `list_transform` gives it a name.
# In HAVING, DuckDB would take `pair.a` for a column, so fields are written as `pair['a']`.
MACROS: Final = f"""
    create or replace macro raftlog_parts(number) as list_transform(
        list_transform([number::varchar], lambda written: {{
            sign: if(written[1] = '-', -1, 1),
            whole: ltrim(split_part(written, '.', 1), '-'),
            fraction: rtrim(split_part(written, '.', 2), '0')
        }}),
        lambda split: {{
            sign: split['sign'],
            digits: ltrim(split['whole'] || split['fraction'], '0'),
            scale: length(split['fraction'])
        }}
    )[1];

    create or replace macro raftlog_weight(parts)
    as (length(parts['digits']) - parts['scale'] + 39) // 4;

    create or replace macro raftlog_first_group(parts)
    as left(
        parts['digits'] || '0000', (length(parts['digits']) - parts['scale'] + 39) % 4 + 1
    )::int;

    create or replace macro raftlog_whole_quotient(digits, divisor) as case
        when length(digits) <= 38 then digits::hugeint // divisor
        else list_reduce(
            list_transform(string_split(digits, ''), lambda digit: [0, digit::hugeint]),
            lambda so_far, next: [
                so_far[1] * 10 + (so_far[2] * 10 + next[2]) // divisor,
                (so_far[2] * 10 + next[2]) % divisor
            ]
        )[1]
    end;

    create or replace macro raftlog_quotient(dividend, divisor, scale_min) as list_transform(
        list_transform(
            list_transform(
                [{{a: raftlog_parts(dividend), b: raftlog_parts(divisor)}}],
                lambda pair: {{a: pair['a'], b: pair['b'], scale: least({SCALE}, greatest(
                    16 - 4 * (raftlog_weight(pair['a']) - raftlog_weight(pair['b']))
                    + if(raftlog_first_group(pair['a']) <= raftlog_first_group(pair['b']), 4, 0),
                    pair['a']['scale'], pair['b']['scale'], scale_min
                ))}}
            ),
            -- The dividend gets one more digit than the quotient needs, for the rounding.
            lambda task: {{
                sign: task['a']['sign'] * task['b']['sign'],
                scale: task['scale'],
                digits: '0' || left(
                    task['a']['digits'] || repeat('0', 60),
                    greatest(
                        length(task['a']['digits']) - task['a']['scale']
                        + task['b']['scale'] + task['scale'] + 1,
                        0
                    )
                ),
                units: ('0' || task['b']['digits'])::hugeint
            }}
        ),
        lambda step: (
            step['sign'] * ((raftlog_whole_quotient(step['digits'], step['units']) + 5) // 10)
            * ('1' || repeat('0', {SCALE} - step['scale']))::hugeint
        )::decimal(38,0) * 0.{"1".zfill(SCALE)}
    )[1]
"""
