-- A table for every type with its edge values: alone, and as an array.
CREATE EXTENSION citext; CREATE EXTENSION cube; CREATE EXTENSION earthdistance; CREATE EXTENSION hstore;
CREATE EXTENSION intarray; CREATE EXTENSION isn; CREATE EXTENSION lo; CREATE EXTENSION ltree; CREATE EXTENSION seg;
CREATE TYPE mood AS ENUM ('', 'é "x"');
CREATE DOMAIN small AS int CHECK (VALUE < 9);
CREATE TYPE nested AS (m mood[], s small, h hstore);
CREATE TYPE moods AS RANGE (subtype = mood);

CREATE TABLE edges (type text PRIMARY KEY, texts text[]);
INSERT INTO edges VALUES
    ('bool', '{t,f}'), ('int2', '{-32768,32767}'), ('int4', '{-2147483648,2147483647}'),
    ('int8', '{-9223372036854775808,9223372036854775807}'),
    ('float4', '{NaN,Infinity,-Infinity,-0,0,1e-45,3.4028235e38}'),
    ('float8', '{NaN,Infinity,-Infinity,-0,0,5e-324,1.7976931348623157e308}'),
    ('numeric', '{NaN,Infinity,-Infinity,0,0.000,1e1000,-1e-1000}'),
    ('money', '{-92233720368547758.08,92233720368547758.07}'),
    ('text', ARRAY['', E'\\N\t\n\r\\.', '𝄞é', repeat('long', 100000)]), ('varchar(3)', '{"",ééé}'),
    ('char(3)', '{"",a}'), ('"char"', '{"",a}'), ('name', ARRAY['', repeat('n', 63)]),
    ('bytea', ARRAY['\x', '\x00ff5c']), ('bit(3)', '{000,101}'), ('varbit', '{"",100000001}'),
    ('date', '{infinity,-infinity,4713-01-01 BC,5874897-12-31}'), ('time', '{00:00,24:00,23:59:59.999999}'),
    ('timetz', '{00:00+15:59,24:00-15:59}'),
    ('timestamp', '{infinity,-infinity,4713-01-01 BC,294276-12-31 23:59:59.999999}'),
    ('timestamptz', '{infinity,-infinity,4713-01-01 00:00+00 BC,294276-12-31 23:59:59.999999+00}'),
    ('interval', '{178000000 years,-178000000 years,1 mon -1 day 0.000001 sec,24 hours,1 day}'),
    ('uuid', '{00000000-0000-0000-0000-000000000000,ffffffff-ffff-ffff-ffff-ffffffffffff}'),
    ('json', ARRAY['null', '{"a": 1,  "a": "\u0000"}']), ('jsonb', ARRAY['null', '{"": [1e100, 1.0, {}]}']),
    ('jsonpath', ARRAY['$', 'strict $.a[*] ? (@ > 1)']), ('xml', ARRAY['', 'a<b/>c', '<a>é</a>']),
    ('inet', '{0.0.0.0/0,::ffff:1.2.3.4/120}'), ('cidr', '{::/0,255.255.255.255}'),
    ('macaddr', '{ff:ff:ff:ff:ff:ff}'), ('macaddr8', '{00:00:00:00:00:00:00:00}'),
    ('point', ARRAY['(NaN,Infinity)', '(-0,1e-300)']), ('line', ARRAY['{0,-1,5}']), ('lseg', ARRAY['[(0,0),(0,0)]']),
    ('box', ARRAY['(1,1),(-1,-1)']), ('path', ARRAY['[(0,0)]', '((0,0),(1,1))']), ('polygon', ARRAY['((0,0))']),
    ('circle', ARRAY['<(0,0),0>']), ('tsvector', ARRAY['', 'a:1A,16383 é']), ('tsquery', ARRAY['!a:*B <2> (b | c)']),
    ('int4range', ARRAY['empty', '(,)']), ('int8range', ARRAY['[1,)']), ('numrange', ARRAY['(1.0,Infinity]']),
    ('daterange', ARRAY['[-infinity,infinity]']), ('tsrange', ARRAY['(,2000-01-01]']), ('tstzrange', ARRAY['empty']),
    ('int4multirange', ARRAY['{}', '{(,1),[3,)}']), ('int8multirange', ARRAY['{[1,2)}']),
    ('nummultirange', ARRAY['{(,)}']), ('datemultirange', ARRAY['{[2000-01-01,)}']), ('tsmultirange', ARRAY['{}']),
    ('tstzmultirange', ARRAY['{(,infinity)}']), ('oid', '{0,4294967295}'), ('xid', '{0,4294967295}'),
    ('xid8', '{18446744073709551615}'), ('cid', '{4294967295}'), ('tid', ARRAY['(4294967295,65535)']),
    ('pg_lsn', '{0/0,FFFFFFFF/FFFFFFFF}'), ('pg_snapshot', ARRAY['10:20:10,14']), ('txid_snapshot', ARRAY['1:1:']),
    ('int2vector', '{1 -2}'), ('oidvector', '{0 1}'), ('refcursor', '{""}'), ('aclitem', '{=r/postgres}'),
    ('regclass', '{pg_class}'), ('regtype', '{int4}'), ('regproc', '{now}'), ('regprocedure', '{abs(int4)}'),
    ('regoper', '{||/}'), ('regoperator', ARRAY['+(int4,int4)']), ('regconfig', '{simple}'),
    ('regdictionary', '{simple}'), ('regnamespace', '{pg_catalog}'), ('regrole', '{postgres}'),
    ('regcollation', ARRAY['"C"']), ('int4[]', ARRAY['{}', '[-1:0][2:2]={{NULL},{1}}']),
    ('mood', ARRAY['', 'é "x"']), ('small', '{8}'), ('nested', ARRAY['(,,)', '({NULL},1,a=>b)']), ('moods', ARRAY['["",)']),
    ('citext', '{É,é}'), ('cube', ARRAY['()', '(1,2),(3,Infinity)']), ('earth', ARRAY['(6378168,0,0)']),
    ('hstore', ARRAY['', '""=>NULL']), ('query_int', '{1&!2}'), ('lo', '{7}'), ('seg', '{<1.00 .. >2,1..}'),
    ('ltree', '{"",a.b}'), ('lquery', ARRAY['*{1,2}.!a@']), ('ltxtquery', '{a* & !b}'),
    ('ean13', '{0220356483481}'), ('upc', '{220356483481}'), ('isbn', '{0-393-04002-X}'),
    ('isbn13', '{978-0-393-04002-9}'), ('ismn', '{M-1234-5678-5}'), ('ismn13', '{M-1234-5678-5}'),
    ('issn', '{1436-4522}'), ('issn13', '{1436-4522}');

-- Runs a statement for every type, with the table as %1$I and the type as %2$s.
CREATE PROCEDURE for_each(statement text) LANGUAGE plpgsql AS $$
DECLARE
    edge edges;
BEGIN
    FOR edge IN TABLE edges LOOP
        EXECUTE format(statement, 'of ' || edge.type, edge.type,
            -- An array of what has no binary form would have the whole stream come as text.
            (SELECT CASE WHEN typsend = 0 OR typcategory = 'A' THEN 'NULL::int' ELSE 'ARRAY[v, NULL]' END
            FROM pg_type WHERE oid = edge.type::regtype)) USING edge.texts || NULL::text;
    END LOOP;
END $$;

CALL for_each('CREATE TABLE %1$I AS SELECT 0 AS round, v, %3$s AS a FROM (SELECT unnest($1)::%2$s) edge (v)');
CALL for_each('ALTER TABLE %1$I REPLICA IDENTITY FULL');
