-- A table with every built-in type, and with the values that other tools are known to garble.
CREATE EXTENSION hstore;
CREATE EXTENSION citext;
CREATE TYPE mood AS ENUM ('sad', 'so, so', 'happy');
CREATE TYPE pair AS (number int, word text);
CREATE DOMAIN positive AS int CHECK (VALUE > 0);
CREATE DOMAIN price AS numeric(8, 2);
CREATE TABLE every_type (
    id int PRIMARY KEY, a_bool boolean, a_smallint smallint, a_bigint bigint, a_default int DEFAULT 7,
    a_real real, a_double double precision, a_numeric numeric, a_decimal numeric(12, 2), a_money money,
    a_text text, a_varchar varchar(20), a_char char(4), a_bytea bytea, a_uuid uuid, a_json json,
    a_jsonb jsonb, a_xml xml, a_date date, a_time time, a_timetz timetz, a_timestamp timestamp,
    a_timestamp3 timestamp(3), a_timestamptz timestamptz, a_interval interval, a_mood mood,
    a_positive positive, a_price price, a_pair pair, a_range int4range, a_tstzrange tstzrange,
    a_multirange int4multirange, a_inet inet, a_cidr cidr, a_macaddr macaddr, a_bit bit(1),
    a_bits bit(10), a_varbit varbit, a_point point, a_box box, a_tsvector tsvector, a_oid oid,
    a_lsn pg_lsn, a_hstore hstore, a_citext citext, ints int[], texts text[], decimals numeric(6, 2)[],
    doubles float8[], times timestamptz[], dates date[], blobs bytea[], moods mood[], uuids uuid[],
    boxes box[], jsons jsonb[], positives positive[]
);
INSERT INTO every_type VALUES (
    1, true, -7, 9007199254740993, 1,
    0.1, 0.30000000000000004, 1234567890123456789012345678901234567890.000000000001, 12.50, -1234.56,
    E'tab\t "quote" back\\slash\nline \\N \x01 é 😀', 'word', 'ab', '\x00ff5c', '0190a8f0-7b7c-7cc1-9a55-3e1d8f2b6c44', '{"b": 1,  "a": 1.10}',
    '{"b": [1, null], "a": "é"}', '<a>x</a>', '2026-02-01', '12:30:00', '12:30:00.5+02', '2026-02-01 03:04:05',
    '2026-02-01 03:04:05.12', '2026-02-01 03:04:05.678+05:30', '1 year 2 months 3 days 04:05:06.78', 'so, so',
    5, 19.99, '(1,"a b")', '[1,5)', '[2026-01-01 00:00+00,)',
    '{[1,3),[5,7)}', '192.0.2.1/24', '192.0.2.0/24', '08:00:2b:01:02:03', B'1',
    B'1000000011', B'101', '(1.5,-2)', '((0,0),(1,1))', 'a fat cat', 4000000000,
    '16/B374D848', 'a=>1, "b c"=>NULL', 'MiXed', '{1,NULL,3}', '{"a,b",NULL,"NULL","","q\"\\","{x}"}', '{1.50,NULL}',
    '{1.5,-2}', '{"2026-02-01 03:04:05+00"}', '{2026-02-01}', '{"\\x00ff"}', '{sad,"so, so"}', '{0190a8f0-7b7c-7cc1-9a55-3e1d8f2b6c44}',
    '{(1,1),(0,0);(3,3),(2,2)}', '{"{\"a\": 1}"}', '{1,2}'
);
INSERT INTO every_type (id, a_default) VALUES (2, NULL);
INSERT INTO every_type (
    id, a_real, a_double, a_numeric, a_decimal, a_text, a_bytea, a_json, a_date, a_time, a_timetz,
    a_timestamp, a_timestamptz, a_interval, a_range, ints, texts, decimals, doubles, times
) VALUES (
    3, 'NaN', 'Infinity', 'Infinity', 'NaN', '', '', 'null', 'infinity', '24:00:00', '24:00:00-15:59',
    'infinity', 'infinity', '1 month', 'empty', '{{1,2},{3,4}}', '{}', '{NaN}', '{NaN,-Infinity}', '{-infinity}'
), (
    4, '-0', '-Infinity', '-Infinity', -0.01, 'NULL', '\x', '"text"', '-infinity', '00:00:00.000001', '00:00:00+00',
    '-infinity', '-infinity', '-1 month 2 days -00:00:00.5', '(,)', '[0:1]={1,2}', '{{a},{b}}', '{}', '{}', '{}'
), (
    5, 3.4e38, 5e-324, 0.00000001, 0, ' ', NULL, '[]', '0044-03-15 BC', '23:59:59.999999', '01:02:03+05:30:15',
    '0001-01-01 00:00:00 BC', '0044-03-15 12:00:00.5+00 BC', '0', NULL, NULL, NULL, NULL, NULL, NULL
), (
    6, 1e-7, 1e21, 1e20, NULL, NULL, NULL, NULL, '12345-06-07', NULL, NULL,
    '12345-06-07 08:09:10.123456', '12345-06-07 08:09:10+00', '100000 hours', NULL, NULL, NULL, NULL, NULL, NULL
);
