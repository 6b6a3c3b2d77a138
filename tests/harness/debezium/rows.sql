-- Runs before the snapshot and again after it, each time with another :base.
INSERT INTO scalars VALUES
    (:base + 1, -3, 9223372036854775807, true, 0.1, 0.1, -123456789012345678901.123456789, 1.50,
     E'žluť\t"\\', 'ab', '\x00ff', 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11',
     '{"a": [1, null, 0.1], "exact": 0.12345678901234567890123, "long": 123456789012345678901234}',
     'glad', '10.0.0.1/8', '[1,5)', '<a/>');
INSERT INTO scalars (id, single, twice, document, bytes) VALUES
    (:base + 2, 'NaN', 'Infinity', '"text"', ''),
    (:base + 3, '-Infinity', 'NaN', 'null', NULL),
    (:base + 4, NULL, NULL, NULL, NULL);
INSERT INTO times VALUES
    (:base + 1, '2024-02-29', '23:59:59.999999', '01:02:03.004', '10:00:00.5+00',
     '2024-02-29 01:02:03.456789', '1969-12-31 23:59:59.999', '2024-02-29 01:02:03.456789+02',
     '3 days 04:05:06.789'),
    (:base + 2, 'infinity', '24:00', '24:00', NULL, 'infinity', 'infinity', 'infinity', '-1 second'),
    (:base + 3, '-infinity', '00:00', NULL, NULL, '-infinity', '-infinity', '-infinity', NULL),
    (:base + 4, '9999-12-31', NULL, NULL, NULL, '9999-12-31 23:59:59.999999', NULL, '9999-12-31Z', NULL);
INSERT INTO arrays VALUES
    (:base + 1, '{1,NULL}', '{a,"b,c",NULL}', '{2024-02-29}', '{2024-02-29 01:02:03.456789}',
     '{2024-02-29 01:02:03Z}', '{1.50}', '{-1.125}', '{a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11}',
     '{0.5,NaN}', ARRAY['{"a": 1}', '[1]']::jsonb[]),
    (:base + 2, '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}', '{}');
INSERT INTO keyed VALUES ('2024-02-29', 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', :base + 0.5, 1);
INSERT INTO toasted VALUES (
    :base + 1, 0, repeat('w', 3000), repeat('b', 3000)::bytea, to_jsonb(repeat('j', 3000)),
    ARRAY[repeat('t', 3000)], array_fill(1, '{800}'), array_fill(1, '{400}'),
    array_fill('a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'::uuid, '{200}'),
    ARRAY[to_jsonb(repeat('j', 3000))], xmlelement(name a, repeat('x', 3000))
);
