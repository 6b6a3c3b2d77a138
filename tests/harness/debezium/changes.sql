INSERT INTO customers VALUES (1, 'ann', '1990-05-01', 1.50), (2, 'bob', NULL, NULL), (3, 'cy', NULL, 0);
UPDATE customers SET name = 'anna' WHERE id = 1;
DELETE FROM customers WHERE id = 2;
UPDATE customers SET id = 4 WHERE id = 3;
UPDATE scalars SET small = 1, words = NULL WHERE id = 1;
DELETE FROM keyed WHERE amount = 0.5;

UPDATE toasted SET n = 1;
UPDATE toasted SET words = repeat('W', 3000) WHERE id = 1;
UPDATE toasted SET n = 2, ints = NULL WHERE id = 1;
UPDATE toasted SET n = 3;

INSERT INTO identity_full VALUES (1, 0, repeat('w', 3000), array_fill(0.5, '{400}'));
UPDATE identity_full SET n = 1;
UPDATE identity_full SET id = 2;

INSERT INTO defaults (state) VALUES ('paid'), ('new'), (NULL);
INSERT INTO typed_defaults VALUES (1, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL);
INSERT INTO moved VALUES (1, repeat('w', 3000));
UPDATE moved SET id = 2;
INSERT INTO truncated VALUES (1);
TRUNCATE truncated;
INSERT INTO keyless VALUES (1);
INSERT INTO lossy VALUES (1, 'Infinity', 'NaN', '1 month', '1.10', B'1', B'0010', 1.5, '(1,2)', 'a=>b');
INSERT INTO toasted_others VALUES (
    1, 0, hstore('a', repeat('h', 3000)), array_fill(0.5, '{400}'), array_fill(1, '{1500}'),
    array_fill(true, '{3000}'), array_fill('2024-02-29'::date, '{800}'),
    array_fill('2024-02-29'::timestamp, '{400}'), array_fill('2024-02-29Z'::timestamptz, '{400}'),
    array_fill(1.5, '{400}'), ARRAY[repeat('b', 3000)::bytea], repeat('1', 400)::numeric,
    repeat('1', 24000)::varbit, ARRAY[repeat('v', 3000)], array_fill('sad'::mood, '{800}'),
    array_fill('10.0.0.1'::inet, '{400}')
);
UPDATE toasted_others SET n = 1;
INSERT INTO finished VALUES (1);
