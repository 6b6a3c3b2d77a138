CREATE EXTENSION hstore;
CREATE TYPE mood AS ENUM ('sad', 'glad');
CREATE TABLE customers (id bigint PRIMARY KEY, name text NOT NULL, born date, credit numeric(9, 2));
CREATE TABLE scalars (
    id int PRIMARY KEY, small smallint, big bigint, flag boolean, single real, twice float8,
    fixed numeric(30, 9), free numeric, words text, padded char(4), bytes bytea, uid uuid,
    document jsonb, mood mood, address inet, span int4range, markup xml
);
CREATE TABLE times (
    id int PRIMARY KEY, day date, clock time, clock3 time(3), zoned timetz, stamp timestamp,
    stamp3 timestamp(3), instant timestamptz, period interval
);
CREATE TABLE arrays (
    id int PRIMARY KEY, ints int[], words text[], days date[], stamps timestamp[],
    instants timestamptz[], fixed numeric(9, 2)[], free numeric[], uids uuid[], floats float8[],
    documents jsonb[]
);
CREATE TABLE keyed (day date, uid uuid, amount numeric(9, 2), n int, PRIMARY KEY (day, uid, amount));
CREATE TABLE toasted (
    id int PRIMARY KEY, n int NOT NULL, words text NOT NULL, bytes bytea NOT NULL, document jsonb,
    texts text[], ints int[], bigs bigint[], uids uuid[], documents jsonb[], markup xml
);
CREATE TABLE identity_full (id int PRIMARY KEY, n int, words text NOT NULL, floats float8[]);
ALTER TABLE identity_full REPLICA IDENTITY FULL;

-- The events of the tables below do not determine their rows, or need more than an upsert.
CREATE TABLE defaults (id serial PRIMARY KEY, state text DEFAULT 'new', n int NOT NULL DEFAULT 7);
CREATE TABLE typed_defaults (
    id int PRIMARY KEY, fixed numeric(9, 2) DEFAULT 1.5, free numeric DEFAULT 200,
    day date DEFAULT '2024-02-29', instant timestamptz DEFAULT now(), stamp timestamp DEFAULT now(),
    uid uuid DEFAULT gen_random_uuid(), single real DEFAULT 0.1, flag boolean DEFAULT false,
    document jsonb DEFAULT '[]', ints int[] DEFAULT '{}', ends timestamptz DEFAULT 'infinity'
);
CREATE TABLE moved (id int PRIMARY KEY, words text);
CREATE TABLE truncated (id int PRIMARY KEY);
CREATE TABLE keyless (n int);
CREATE TABLE lossy (
    id int PRIMARY KEY, free numeric, fixed numeric(9, 2), period interval, document jsonb,
    one bit(1), bits varbit(12), cash money, spot point, pairs hstore
);
CREATE TABLE toasted_others (
    id int PRIMARY KEY, n int, pairs hstore, floats float8[], smalls smallint[], flags boolean[],
    days date[], stamps timestamp[], instants timestamptz[], amounts numeric[], blobs bytea[],
    free numeric, bits varbit, names varchar[], moods mood[], addresses inet[]
);
CREATE TABLE finished (id int PRIMARY KEY);

-- Without compression, repetitive values are stored out of line too.
DO $$ DECLARE c record; BEGIN
    FOR c IN SELECT attrelid::regclass AS tab, attname FROM pg_attribute JOIN pg_class ON oid = attrelid
        WHERE relnamespace = 'public'::regnamespace AND relkind = 'r' AND attlen = -1
    LOOP EXECUTE format('ALTER TABLE %s ALTER %I SET STORAGE EXTERNAL', c.tab, c.attname); END LOOP;
END $$;
