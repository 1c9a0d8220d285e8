-- Writes the test files in this directory: psql -f types.sql. They come from PostgreSQL 15.
SET timezone = 'Europe/Berlin';
SET lc_monetary = 'C';
CREATE TEMPORARY TABLE types (
    id bigint, memo text, total numeric, price money, ratio float8, paid boolean, at timestamptz, local timestamp,
    day date, span interval, uuid uuid, doc jsonb, raw json, data bytea, tags text[], grid int[], flags boolean[]
);
INSERT INTO types VALUES
    (9223372036854775807, '"Spring sale', 12345678901234567890.10, -1234.5, 1e-7, true, '2026-01-31 12:00Z',
     '2026-01-31 12:00', '2026-01-31', '1 mon 2 days 03:04:05', 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11',
     '{"a": ["x\"\n", 1.10]}', E'{"b":\n\t1}', '\x00ff5c', ARRAY['a b', '', NULL, 'NULL', 'q"\,{}', 'ü'],
     '{{1,2},{3,NULL}}', '{t,f}'),
    (2, 'monitor 27"', -0.5, 0, 'NaN', false, '2026-07-01 07:30:00.63175Z', '2026-07-01 07:30:00.5', 'infinity',
     '-1 day', NULL, 'null', '""', '', '{}', '{}', '{}');
INSERT INTO types (id, memo) VALUES
    (3, NULL), (4, ''), (5, '\N'), (6, E'a\tb\r\n\\.\n\b\f\013,;|😀'), (7, ' C:\new '), (8, '\.');
\copy types TO 'types.tsv' (HEADER)
\copy types TO 'types.csv' (FORMAT csv, HEADER)
