-- Describes a database's schema in one snapshot, on PostgreSQL 14 and later.
--
-- Each row is a fact: kind and identity of an object, a part of it (a column, an index), an aspect (owner, grants), and
-- the definition. The last two columns are `Entry::probe` and `Entry::boundary` of the engine.
--
-- Runs with quote_all_identifiers, because the set of keywords differs between majors. Catalog columns that only some
-- majors have are read through to_jsonb. Free text is quoted as a literal. The caller replaces the placeholder below
-- with an array of quoted table names, or with NULL for the whole schema.
WITH
scope (tables) AS (SELECT $tables::text[]),
-- The result of queries.sql, which runs only for the whole schema. An object that is newer than that is printed here.
printed (texts) AS MATERIALIZED (SELECT current_setting('pgcapture.printed')::jsonb FROM scope WHERE tables IS NULL),
schemas AS (
    SELECT oid FROM pg_namespace WHERE nspname !~ '^(pg_.*|information_schema|pgcapture)$'
),
members AS (
    SELECT classid, objid, deptype FROM pg_depend WHERE deptype IN ('e', 'i') AND objsubid = 0 AND objid >= 16384
),
named AS (
    SELECT c.oid FROM pg_class c WHERE c.oid::regclass::text IN (SELECT unnest(tables) FROM scope)
),
relations AS MATERIALIZED (
    SELECT c.*, c.oid::regclass::text AS identity,
        CASE relkind WHEN 'v' THEN 'view' WHEN 'm' THEN 'materialized view' WHEN 'f' THEN 'foreign table'
            WHEN 'S' THEN 'sequence' WHEN 'c' THEN 'type' ELSE 'table' END AS kind,
        ' FROM ONLY ' || c.oid::regclass AS probe_from
    FROM pg_class c, scope
    WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S', 'c') AND relnamespace IN (SELECT oid FROM schemas)
        AND c.oid NOT IN (SELECT objid FROM members WHERE classid = 'pg_class'::regclass AND deptype = 'e')
        AND reltype NOT IN (SELECT objid FROM members WHERE classid = 'pg_type'::regclass AND deptype = 'e')
        AND (tables IS NULL OR c.oid IN (
            SELECT oid FROM named UNION SELECT relid FROM named, pg_partition_ancestors(oid)
            UNION SELECT relid FROM named, pg_partition_tree(oid)))
),
columns AS MATERIALIZED (
    SELECT r.kind, r.identity, 'column ' || quote_ident(attname) AS part, r.relkind, r.relispartition, r.relowner,
        r.probe_from, attrelid, attnum, attname, atttypid, atttypmod, attcollation, attnotnull, attidentity,
        attgenerated, attinhcount, attstorage, attcompression, attstattarget, attoptions, attfdwoptions, attacl
    FROM relations r JOIN pg_attribute ON attrelid = r.oid AND attnum > 0 AND NOT attisdropped WHERE relkind <> 'S'
),
-- As for pg_dump, an invalid index does not exist. That of a partitioned table does: its partitions tell what it covers.
indexes AS MATERIALIZED (
    SELECT r.kind, r.identity, 'index ' || quote_ident(c.relname) AS part, r.probe_from, i.*, c.relam, c.reloptions,
        c.reltablespace, to_jsonb(i) ->> 'indnullsnotdistinct' = 'true' AS nulls_not_distinct
    FROM relations r JOIN pg_index i ON indrelid = r.oid JOIN pg_class c ON c.oid = indexrelid
    WHERE indisready AND (indisvalid OR r.relkind = 'p')
),
-- NOT NULL is a fact of the column. Inherited checks and foreign keys follow from their parents.
constraints AS MATERIALIZED (
    SELECT r.kind, r.identity, 'constraint ' || quote_ident(conname) AS part, r.probe_from, k.*
    FROM relations r JOIN pg_constraint k ON conrelid = r.oid, scope
    WHERE contype IN ('p', 'u', 'x') OR contype = 'c' AND conislocal AND coninhcount = 0
        OR contype = 'f' AND conparentid = 0 AND (tables IS NULL OR confrelid IN (SELECT oid FROM relations))
),
-- 14 marks the triggers that a partition inherits as internal.
triggers AS MATERIALIZED (
    SELECT r.kind, r.identity, 'trigger ' || quote_ident(tgname) AS part, t.oid, tgrelid, tgenabled, definition,
        CASE WHEN tgqual IS NOT NULL THEN substring(definition FROM
            '^(?:[^"]|"[^"]*")*FOR EACH (?:ROW|STATEMENT) WHEN [(]((?:[^"'']|"[^"]*"|''[^'']*'')*)[)] EXECUTE FUNCTION ')
        END AS condition
    FROM relations r JOIN pg_trigger t ON tgrelid = r.oid JOIN pg_proc f ON f.oid = tgfoid,
        pg_get_triggerdef(t.oid) definition
    WHERE (NOT tgisinternal OR tgparentid <> 0 AND tgconstraint NOT IN (SELECT oid FROM pg_constraint WHERE contype <> 't'))
        AND f.pronamespace NOT IN (SELECT oid FROM pg_namespace WHERE nspname = 'pgcapture')
),
types AS MATERIALIZED (
    SELECT t.*, CASE typtype WHEN 'd' THEN 'domain' ELSE 'type' END AS kind, format_type(t.oid, NULL) AS identity
    FROM pg_type t WHERE typnamespace IN (SELECT oid FROM schemas) AND typtype <> 'm'
        AND t.oid NOT IN (SELECT objid FROM members WHERE classid = 'pg_type'::regclass)
),
functions AS MATERIALIZED (
    SELECT p.*, CASE prokind WHEN 'p' THEN 'procedure' WHEN 'a' THEN 'aggregate' ELSE 'function' END AS kind,
        p.oid::regprocedure::text AS identity
    FROM pg_proc p WHERE pronamespace IN (SELECT oid FROM schemas)
        AND p.oid NOT IN (SELECT objid FROM members WHERE classid = 'pg_proc'::regclass)
),
-- Objects that are no relation, type or function. Without an identity, PostgreSQL's own is used.
others (classid, objid, kind, identity, schema, owner, acl, acl_kind, definition) AS (
    SELECT tableoid, oid, 'schema', quote_ident(nspname), oid, nspowner, nspacl, 'n', '' FROM pg_namespace
    UNION ALL SELECT tableoid, oid, 'extension', quote_ident(extname), NULL, NULL, NULL, NULL,
        extnamespace::regnamespace::text FROM pg_extension WHERE extname <> 'pgcapture'
    UNION ALL SELECT tableoid, oid, 'collation', NULL, collnamespace, collowner, NULL, NULL,
        concat_ws(' ', collprovider, collisdeterministic, quote_literal(to_jsonb(c) ->> 'collicurules'),
            CASE WHEN collprovider <> 'i' THEN concat_ws(' ', collcollate, collctype, to_jsonb(c) ->> 'colllocale') END)
        FROM pg_collation c WHERE collnamespace IN (SELECT oid FROM schemas)
    UNION ALL SELECT tableoid, oid, 'conversion', NULL, connamespace, conowner, NULL, NULL,
        concat_ws(' ', pg_encoding_to_char(conforencoding), pg_encoding_to_char(contoencoding), conproc, condefault)
        FROM pg_conversion
    UNION ALL SELECT tableoid, oid, 'operator', oid::regoperator::text, oprnamespace, oprowner, NULL, NULL,
        concat_ws(' ', oprcode::regprocedure, oprrest, oprjoin, oprcanmerge, oprcanhash,
            (SELECT o.oid::regoperator FROM pg_operator o WHERE o.oid = p.oprcom AND o.oprcode <> 0), '/',
            (SELECT o.oid::regoperator FROM pg_operator o WHERE o.oid = p.oprnegate AND o.oprcode <> 0))
        FROM pg_operator p WHERE oprcode <> 0 AND oid >= 16384
    UNION ALL SELECT tableoid, oid, 'operator class', NULL, opcnamespace, opcowner, NULL, NULL,
        concat_ws(' ', opcintype::regtype, opckeytype::regtype, opcdefault,
            (pg_identify_object('pg_opfamily'::regclass, opcfamily, 0)).identity) FROM pg_opclass WHERE oid >= 16384
    UNION ALL SELECT tableoid, oid, 'operator family', NULL, opfnamespace, opfowner, NULL, NULL,
        (SELECT string_agg(member, ', ' ORDER BY member COLLATE "C") FROM (
            SELECT concat_ws(' ', amopstrategy, amoppurpose, amopopr::regoperator) FROM pg_amop WHERE amopfamily = f.oid
            UNION ALL SELECT concat_ws(' ', amprocnum, amproclefttype::regtype, amprocrighttype::regtype,
                amproc::regprocedure) FROM pg_amproc WHERE amprocfamily = f.oid) m (member))
        FROM pg_opfamily f WHERE oid >= 16384
    UNION ALL SELECT tableoid, oid, 'text search parser', NULL, prsnamespace, NULL, NULL, NULL,
        concat_ws(' ', prsstart, prstoken, prsend, prsheadline, prslextype) FROM pg_ts_parser
    UNION ALL SELECT tableoid, oid, 'text search template', NULL, tmplnamespace, NULL, NULL, NULL,
        concat_ws(' ', tmplinit, tmpllexize) FROM pg_ts_template
    UNION ALL SELECT tableoid, oid, 'text search dictionary', NULL, dictnamespace, dictowner, NULL, NULL,
        concat_ws(' ', (pg_identify_object('pg_ts_template'::regclass, dicttemplate, 0)).identity,
            quote_literal(replace(dictinitoption, '"', ''))) FROM pg_ts_dict WHERE oid >= 16384
    UNION ALL SELECT tableoid, oid, 'text search configuration', NULL, cfgnamespace, cfgowner, NULL, NULL,
        concat_ws(' ', (pg_identify_object('pg_ts_parser'::regclass, cfgparser, 0)).identity,
            (SELECT string_agg(maptokentype || ' ' || mapdict::regdictionary, ', ' ORDER BY maptokentype, mapseqno)
            FROM pg_ts_config_map WHERE mapcfg = c.oid)) FROM pg_ts_config c WHERE oid >= 16384
    UNION ALL SELECT tableoid, oid, 'statistics', NULL, stxnamespace, stxowner, NULL, NULL,
        concat_ws(' ', stxrelid::regclass, stxkind, nullif(stxstattarget, -1), ARRAY(
            SELECT attname FROM pg_attribute WHERE attrelid = stxrelid AND attnum = ANY(stxkeys) ORDER BY 1))
        FROM pg_statistic_ext WHERE stxrelid NOT IN (SELECT oid FROM pg_class WHERE relpersistence = 't')
    UNION ALL SELECT tableoid, oid, 'cast', format('(%s AS %s)', castsource::regtype, casttarget::regtype), NULL, NULL,
        NULL, NULL, concat_ws(' ', castfunc::regprocedure, castcontext, castmethod) FROM pg_cast WHERE oid >= 16384
    UNION ALL SELECT t.tableoid, t.oid, 'transform', format('for %s language %I', trftype::regtype, lanname), NULL, NULL,
        NULL, NULL, concat_ws(' ', trffromsql, trftosql) FROM pg_transform t JOIN pg_language l ON l.oid = trflang
    UNION ALL SELECT tableoid, oid, 'language', NULL, NULL, lanowner, lanacl, 'l',
        concat_ws(' ', lanpltrusted, lanplcallfoid::regproc, laninline::regproc, lanvalidator::regproc)
        FROM pg_language WHERE oid >= 16384
    UNION ALL SELECT tableoid, oid, 'access method', NULL, NULL, NULL, NULL, NULL, concat_ws(' ', amtype, amhandler)
        FROM pg_am WHERE oid >= 16384
    -- Options may hold passwords: only their hash leaves the server.
    UNION ALL SELECT tableoid, oid, 'foreign-data wrapper', NULL, NULL, fdwowner, fdwacl, 'F',
        concat_ws(' ', fdwhandler::regproc, fdwvalidator::regproc,
            sha256(convert_to(ARRAY(SELECT unnest(fdwoptions) COLLATE "C" ORDER BY 1)::text, 'UTF8')))
        FROM pg_foreign_data_wrapper
    UNION ALL SELECT s.tableoid, s.oid, 'server', NULL, NULL, srvowner, srvacl, 'S',
        concat_ws(' ', quote_ident(fdwname), quote_nullable(srvtype), quote_nullable(srvversion),
            sha256(convert_to(ARRAY(SELECT unnest(srvoptions) COLLATE "C" ORDER BY 1)::text, 'UTF8')))
        FROM pg_foreign_server s JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw
    UNION ALL SELECT 'pg_user_mapping'::regclass, umid, 'user mapping', format('for %I server %I', usename, srvname),
        NULL, NULL, NULL, NULL, sha256(convert_to(ARRAY(SELECT unnest(umoptions) COLLATE "C" ORDER BY 1)::text, 'UTF8'))::text
        FROM pg_user_mappings
    UNION ALL SELECT tableoid, oid, 'event trigger', NULL, NULL, evtowner, NULL, NULL,
        concat_ws(' ', evtevent, evtfoid::regproc, evtenabled, evttags) FROM pg_event_trigger
        WHERE evtname !~ '^(!pgcapture_|pgcapture_(start|end|drop|rewrite|ddl_command)_)'
    UNION ALL SELECT tableoid, oid, 'default privileges', concat('of role ', defaclrole::regrole, ' on ',
            CASE defaclobjtype WHEN 'r' THEN 'tables' WHEN 'S' THEN 'sequences' WHEN 'f' THEN 'functions'
                WHEN 'T' THEN 'types' WHEN 'n' THEN 'schemas' ELSE 'large objects' END,
            ' in schema ' || nullif(defaclnamespace, 0)::regnamespace),
        nullif(defaclnamespace, 0), defaclrole, defaclacl, 'n', '' FROM pg_default_acl
),
-- Everything that exists on its own or as a part, and can have an owner, grants, a comment or a security label.
objects (classid, objid, subid, kind, identity, part, owner, acl, definition) AS MATERIALIZED (
    SELECT 'pg_class'::regclass::oid, oid, 0, kind, identity, '', relowner,
        coalesce(relacl, acldefault(CASE relkind WHEN 'S' THEN 's' ELSE 'r' END::"char", relowner)),
        concat_ws(' ', relkind, CASE WHEN relkind NOT IN ('S', 'p') THEN relpersistence END, nullif(reloftype, 0)::regtype,
            (SELECT concat_ws(' ', seqtypid::regtype, seqstart, seqincrement, seqmin, seqmax, seqcache, seqcycle)
                FROM pg_sequence WHERE seqrelid = r.oid),
            (SELECT concat_ws(' ', quote_ident(srvname),
                    sha256(convert_to(ARRAY(SELECT unnest(ftoptions) COLLATE "C" ORDER BY 1)::text, 'UTF8')))
                FROM pg_foreign_table JOIN pg_foreign_server s ON s.oid = ftserver WHERE ftrelid = r.oid))
        FROM relations r WHERE relkind <> 'c'
    -- The partitions of a table with an identity column have one too since 17.
    UNION ALL SELECT 'pg_class'::regclass, attrelid, attnum, kind, identity, part, relowner, attacl,
        CASE WHEN relkind NOT IN ('v', 'm') THEN concat_ws(' ', format_type(atttypid, atttypmod),
            'COLLATE ' || nullif(attcollation, t.typcollation)::regcollation, CASE WHEN attnotnull THEN 'NOT NULL' END,
            CASE WHEN NOT relispartition THEN 'IDENTITY ' || nullif(attidentity::text, '') END,
            'GENERATED ' || nullif(attgenerated::text, '')) END
        FROM columns JOIN pg_type t ON t.oid = atttypid
    UNION ALL SELECT 'pg_class'::regclass, indexrelid, 0, kind, identity, part, NULL, NULL,
        concat_ws(' ', (SELECT amname FROM pg_am WHERE oid = relam), indisunique, indnkeyatts,
            CASE WHEN nulls_not_distinct THEN 'NULLS NOT DISTINCT' END,
            (SELECT inhparent::regclass FROM pg_inherits WHERE inhrelid = indexrelid),
            (SELECT string_agg(concat_ws(' ', coalesce(quote_ident(t.attname), 'expression'), indoption[a.attnum - 1],
                    indcollation[a.attnum - 1]::regcollation, a.attoptions, nullif(a.attstattarget, -1),
                    (SELECT opcnamespace::regnamespace || '.' || opcname FROM pg_opclass
                        WHERE oid = indclass[a.attnum - 1] AND NOT opcdefault)), ', ' ORDER BY a.attnum)
                FROM pg_attribute a LEFT JOIN pg_attribute t ON t.attrelid = indrelid AND t.attnum = indkey[a.attnum - 1]
                WHERE a.attrelid = indexrelid))
        FROM indexes
    UNION ALL SELECT 'pg_constraint'::regclass, oid, 0, kind, identity, part, NULL, NULL,
        CASE WHEN contype IN ('c', 'x') THEN concat_ws(' ', contype, convalidated, connoinherit AND contype = 'c',
            condeferrable, condeferred, conexclop::regoperator[], nullif(to_jsonb(k) ->> 'conenforced', 'true'))
        ELSE pg_get_constraintdef(oid) END FROM constraints k
    UNION ALL SELECT 'pg_trigger'::regclass, oid, 0, kind, identity, part, NULL, NULL,
        coalesce(replace(definition, condition, ''), definition) FROM triggers
    UNION ALL SELECT p.tableoid, p.oid, 0, kind, identity, 'policy ' || quote_ident(polname), NULL, NULL,
        concat_ws(' ', polcmd, polpermissive, ARRAY(SELECT unnest(polroles)::regrole::text COLLATE "C" ORDER BY 1))
        FROM relations r JOIN pg_policy p ON polrelid = r.oid
    UNION ALL SELECT w.tableoid, w.oid, 0, kind, identity, 'rule ' || quote_ident(rulename), NULL, NULL, ev_enabled::text
        FROM relations r JOIN pg_rewrite w ON ev_class = r.oid AND ev_type <> '1'
    UNION ALL SELECT 'pg_type'::regclass, oid, 0, kind, identity, '', typowner, coalesce(typacl, acldefault('T', typowner)),
        concat_ws(' ', typtype, CASE typtype
            WHEN 'd' THEN concat_ws(' ', format_type(typbasetype, typtypmod), typnotnull, typcollation::regcollation)
            WHEN 'e' THEN quote_literal(ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = t.oid ORDER BY enumsortorder))
            WHEN 'r' THEN (SELECT concat_ws(' ', rngsubtype::regtype, rngmultitypid::regtype, rngcollation::regcollation,
                rngcanonical, rngsubdiff, (SELECT opcname FROM pg_opclass WHERE oid = rngsubopc))
                FROM pg_range WHERE rngtypid = t.oid)
            WHEN 'b' THEN concat_ws(' ', typinput, typoutput, typreceive, typsend, typmodin, typmodout, typanalyze,
                typsubscript, typlen, typbyval, typalign, typstorage, typcategory, typispreferred, typelem::regtype,
                quote_literal(typdelim::text), quote_literal(typdefault)) END)
        FROM types t
    UNION ALL SELECT k.tableoid, k.oid, 0, kind, identity, 'constraint ' || quote_ident(conname), NULL, NULL,
        convalidated::text FROM types t JOIN pg_constraint k ON contypid = t.oid AND contype = 'c'
    UNION ALL SELECT 'pg_proc'::regclass, oid, 0, kind, identity, '', proowner, coalesce(proacl, acldefault('f', proowner)),
        concat_ws(' ', prokind, (SELECT lanname FROM pg_language WHERE oid = prolang), prorettype::regtype, proretset,
            proallargtypes::regtype[], proargmodes, quote_literal(proargnames), provolatile, proparallel, proisstrict,
            prosecdef, proleakproof, procost, prorows, prosupport, protrftypes::regtype[], quote_literal(probin),
            quote_literal(prosrc),
            -- A restore changes the quotes and spaces in a list of names.
            quote_literal(ARRAY(SELECT CASE WHEN item ~ '^(search_path|temp_tablespaces|[a-z]+_preload_libraries)='
                THEN regexp_replace(item, '"([^", ]*)"|("[^"]*")| ', E'\\1\\2', 'g') ELSE item END FROM unnest(proconfig) item)),
            (SELECT concat_ws(' ', aggkind, aggnumdirectargs, aggtransfn, aggfinalfn, aggcombinefn, aggserialfn,
                aggdeserialfn, aggmtransfn, aggminvtransfn, aggmfinalfn, aggfinalextra, aggmfinalextra, aggfinalmodify,
                aggmfinalmodify, aggsortop::regoperator, aggtranstype::regtype, aggtransspace, aggmtranstype::regtype,
                aggmtransspace, quote_nullable(agginitval), quote_nullable(aggminitval))
                FROM pg_aggregate WHERE aggfnoid = f.oid))
        FROM functions f
    UNION ALL SELECT classid, objid, 0, kind, coalesce(identity, (pg_identify_object(classid, objid, 0)).identity), '',
        owner, CASE WHEN acl_kind IS NOT NULL THEN coalesce(acl, acldefault(acl_kind::"char", owner)) END, definition
        FROM others WHERE (schema IS NULL OR schema IN (SELECT oid FROM schemas))
            AND (classid, objid) NOT IN (SELECT classid, objid FROM members)
),
-- Facts that hold an expression: `list` is one or more expressions over the relations of `probe_from`.
expressions (kind, identity, part, aspect, list, probe_from) AS (
    SELECT kind, identity, part, 'default', pg_get_expr(adbin, adrelid), probe_from
        FROM columns JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum JOIN pg_type t ON t.oid = atttypid
        -- A restore adds or omits DEFAULT NULL, which matters only if it overrides the default of a domain.
        WHERE typtype = 'd' OR attgenerated <> '' OR pg_get_expr(adbin, adrelid) !~ '^NULL::'
    UNION ALL SELECT kind, identity, part, 'expression', pg_get_expr(indexprs, indrelid), probe_from FROM indexes
    UNION ALL SELECT kind, identity, part, 'predicate', pg_get_expr(indpred, indrelid), probe_from FROM indexes
    UNION ALL SELECT kind, identity, part, 'condition', pg_get_expr(conbin, conrelid), probe_from FROM constraints
    UNION ALL SELECT kind, identity, part, 'condition', condition, format(' FROM %1$s old, %1$s new', tgrelid::regclass)
        FROM triggers
    UNION ALL SELECT kind, identity, 'policy ' || quote_ident(polname), aspect,
            coalesce((TABLE printed) ->> (aspect || p.oid), pg_get_expr(tree, polrelid)), probe_from
        FROM relations r JOIN pg_policy p ON polrelid = r.oid,
            LATERAL (VALUES ('USING', polqual), ('WITH CHECK', polwithcheck)) v (aspect, tree)
        WHERE EXISTS (TABLE printed)
    UNION ALL SELECT kind, identity, '', 'partition expression', pg_get_expr(partexprs, partrelid), probe_from
        FROM relations r JOIN pg_partitioned_table ON partrelid = r.oid
    UNION ALL SELECT kind, identity, '', 'expression', pg_get_expr(stxexprs, stxrelid), ' FROM ONLY ' || stxrelid::regclass
        FROM objects JOIN pg_statistic_ext s ON classid = s.tableoid AND objid = s.oid
    UNION ALL SELECT kind, identity, '', 'default', pg_get_expr(typdefaultbin, 0), '' FROM types
    UNION ALL SELECT kind, identity, 'constraint ' || quote_ident(conname), 'condition', pg_get_expr(conbin, 0),
        format(' FROM (SELECT NULL::%s) domain (value)', format_type(typbasetype, typtypmod))
        FROM types t JOIN pg_constraint ON contypid = t.oid AND contype = 'c'
    UNION ALL SELECT kind, identity, '', 'argument defaults', pg_get_expr(proargdefaults, 0), '' FROM functions
),
-- The same text can bind to another operator or overload. An extension's functions are left out, because their signatures
-- change with its version. Up to 14, a generated column has the dependencies of its expression.
bindings AS (
    SELECT DISTINCT kind, identity, part, CASE refclassid WHEN 'pg_operator'::regclass THEN refobjid::regoperator::text
        ELSE refobjid::regprocedure::text END COLLATE "C" AS name
    FROM (SELECT classid, objid, subid, kind, identity, part FROM objects WHERE subid = 0 AND classid = ANY(
            '{pg_class, pg_type, pg_proc, pg_constraint, pg_trigger, pg_rewrite, pg_policy, pg_statistic_ext}'::regclass[])
        UNION ALL SELECT w.tableoid, w.oid, 0, kind, identity, '' FROM relations r
            JOIN pg_rewrite w ON ev_class = r.oid AND ev_type = '1'
        UNION ALL SELECT d.tableoid, d.oid, 0, kind, identity, part FROM columns
            JOIN pg_attrdef d ON adrelid = attrelid AND adnum = attnum
        UNION ALL SELECT 'pg_class'::regclass, attrelid, attnum, kind, identity, part FROM columns WHERE attgenerated <> ''
    ) users JOIN pg_depend d USING (classid, objid)
    WHERE objsubid = subid AND refobjid >= 16384 AND deptype <> 'e' AND (refclassid = 'pg_operator'::regclass
        OR refclassid = 'pg_proc'::regclass AND refobjid NOT IN (SELECT objid FROM members WHERE classid = 'pg_proc'::regclass))
),
-- Built-in objects and those of extensions: only the grants that were changed after their creation.
foreign_acls (classid, objid, subid, kind, identity, part, acl, default_acl) AS (
    SELECT tableoid, oid, 0, 'function', oid::regprocedure::text, '', proacl, acldefault('f', proowner) FROM pg_proc
        WHERE proacl IS NOT NULL AND (pronamespace = 'pg_catalog'::regnamespace OR pronamespace IN (SELECT oid FROM schemas)
            AND oid IN (SELECT objid FROM members WHERE classid = 'pg_proc'::regclass AND deptype = 'e'))
    UNION ALL SELECT tableoid, oid, 0, 'relation', oid::regclass::text, '', relacl, '{}' FROM pg_class
        WHERE relacl IS NOT NULL AND (relnamespace = 'pg_catalog'::regnamespace OR relnamespace IN (SELECT oid FROM schemas)
            AND oid IN (SELECT objid FROM members WHERE classid = 'pg_class'::regclass AND deptype = 'e'))
    UNION ALL SELECT tableoid, oid, 0, 'foreign-data wrapper', quote_ident(fdwname), '', fdwacl, '{}'
        FROM pg_foreign_data_wrapper WHERE fdwacl IS NOT NULL
            AND oid IN (SELECT objid FROM members WHERE classid = 'pg_foreign_data_wrapper'::regclass)
    UNION ALL SELECT tableoid, oid, 0, 'schema', quote_ident(nspname), '', nspacl, '{}' FROM pg_namespace
        WHERE nspacl IS NOT NULL AND oid IN (SELECT oid FROM schemas)
            AND oid IN (SELECT objid FROM members WHERE classid = 'pg_namespace'::regclass)
    UNION ALL SELECT tableoid, oid, 0, 'language', quote_ident(lanname), '', lanacl, acldefault('l', lanowner)
        FROM pg_language WHERE lanacl IS NOT NULL
            AND (lanname = 'plpgsql' OR oid IN (SELECT objid FROM members WHERE classid = 'pg_language'::regclass))
    UNION ALL SELECT tableoid, oid, 0, 'type', oid::regtype::text, '', typacl, acldefault('T', typowner) FROM pg_type
        WHERE typacl IS NOT NULL AND typnamespace IN (SELECT oid FROM schemas)
            AND oid IN (SELECT objid FROM members WHERE classid = 'pg_type'::regclass AND deptype = 'e')
    UNION ALL SELECT c.tableoid, c.oid, attnum, 'relation', c.oid::regclass::text, 'column ' || quote_ident(attname),
        attacl, '{}' FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND NOT attisdropped
        WHERE attacl IS NOT NULL AND (relnamespace = 'pg_catalog'::regnamespace OR relnamespace IN (SELECT oid FROM schemas)
            AND c.oid IN (SELECT objid FROM members WHERE classid = 'pg_class'::regclass AND deptype = 'e'))
),
facts (kind, identity, part, aspect, definition, probe, boundary) AS MATERIALIZED (
    SELECT kind, identity, part, '', coalesce(definition, ''), NULL, NULL::int FROM objects
    UNION ALL SELECT kind, identity, part, aspect, list,
        format('CREATE TEMP VIEW pgcapture_probe AS SELECT ROW(%s) IS NULL AS probe%s', list, probe_from), NULL
        FROM expressions
    UNION ALL SELECT kind, identity, '', 'query', query, 'CREATE TEMP VIEW pgcapture_probe AS ' || query, NULL
        FROM relations, coalesce((TABLE printed) ->> ('view' || oid), pg_get_viewdef(oid)) query WHERE relkind IN ('v', 'm')
    UNION ALL SELECT kind, identity, 'rule ' || quote_ident(rulename), 'action', rule,
        format('CREATE TEMP TABLE pgcapture_probe (LIKE %s); %s', identity, regexp_replace(rule,
            '^CREATE RULE (?:"[^"]*")+ AS[[:space:]]+ON ([A-Z]+) TO (?:"[^"]*"|[.])+',
            E'CREATE RULE probe AS ON \\1 TO pg_temp.pgcapture_probe')), NULL
        FROM relations r JOIN pg_rewrite w ON ev_class = r.oid AND ev_type <> '1',
            coalesce((TABLE printed) ->> ('rule' || w.oid), pg_get_ruledef(w.oid)) rule
        WHERE EXISTS (TABLE printed)
    UNION ALL SELECT kind, identity, part, 'operators and functions', string_agg(name, ', ' ORDER BY name), NULL, NULL
        FROM bindings GROUP BY kind, identity, part
    -- The body qualifies its parameters with the name of the function.
    UNION ALL SELECT kind, identity, '', 'body', body, concat('CREATE ', kind, ' pg_temp.', quote_ident(proname), '(',
            pg_get_function_arguments(oid), ')', ' RETURNS ' || pg_get_function_result(oid), ' LANGUAGE sql ', body), NULL
        FROM functions, coalesce((TABLE printed) ->> ('body' || oid), pg_get_function_sqlbody(oid)) body
        WHERE prosqlbody IS NOT NULL AND EXISTS (TABLE printed)
    UNION ALL SELECT kind, identity, '', aspect, definition, NULL, boundary FROM relations r, LATERAL (VALUES
        ('column order', CASE WHEN relkind <> 'S' THEN (SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum)
            FROM pg_attribute WHERE attrelid = r.oid AND attnum > 0 AND NOT attisdropped) END, NULL),
        ('parents', (SELECT string_agg(inhparent::regclass::text, ', ' ORDER BY inhseqno)
            FROM pg_inherits WHERE inhrelid = r.oid), NULL),
        ('partition bound', pg_get_expr(relpartbound, r.oid), NULL),
        ('partition key', (SELECT CASE WHEN partexprs IS NULL THEN pg_get_partkeydef(r.oid) ELSE concat_ws(' ', partstrat,
                ARRAY(SELECT attname FROM unnest(partattrs::int2[]) WITH ORDINALITY k (number, place)
                    LEFT JOIN pg_attribute ON attrelid = r.oid AND attnum = number ORDER BY place)) END
            FROM pg_partitioned_table WHERE partrelid = r.oid), NULL),
        ('access method', (SELECT nullif(amname, 'heap')::text FROM pg_am WHERE oid = relam), NULL),
        ('options', (SELECT string_agg(option, ', ' ORDER BY option COLLATE "C") FROM (SELECT unnest(r.reloptions)
            UNION ALL SELECT 'toast.' || unnest(reloptions) FROM pg_class WHERE oid = r.reltoastrelid) o (option)), NULL),
        ('replica identity', CASE WHEN relkind IN ('r', 'p') THEN CASE relreplident WHEN 'f' THEN 'FULL'
            WHEN 'n' THEN 'NOTHING' WHEN 'i' THEN (SELECT indexrelid::regclass::text FROM pg_index
                WHERE indrelid = r.oid AND indisreplident) END END, NULL),
        ('clustering', (SELECT indexrelid::regclass::text FROM pg_index WHERE indrelid = r.oid AND indisclustered), NULL),
        ('row security', nullif(concat_ws(', ', CASE WHEN relrowsecurity THEN 'enabled' END,
            CASE WHEN relforcerowsecurity THEN 'forced' END), ''), NULL),
        ('tablespace', (SELECT quote_ident(spcname) FROM pg_tablespace WHERE oid = reltablespace), NULL),
        ('persistence', CASE WHEN relkind = 'S' AND relpersistence = 'u' THEN 'unlogged' END, 15),
        ('owning column', CASE WHEN relkind = 'S' THEN (SELECT refobjid::regclass || '.' || quote_ident(attname)
            FROM pg_depend JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid
            WHERE classid = 'pg_class'::regclass AND objid = r.oid AND refclassid = classid AND deptype IN ('a', 'i'))
            END, NULL)) v (aspect, definition, boundary)
    UNION ALL SELECT kind, identity, part, 'options', nullif(concat_ws(' ',
            CASE WHEN relkind IN ('r', 'p', 'm') THEN concat_ws(' ', nullif(attstorage, t.typstorage),
                'COMPRESSION ' || nullif(attcompression::text, '')) END, nullif(attstattarget, -1),
            (SELECT string_agg(option, ', ' ORDER BY option COLLATE "C") FROM unnest(attoptions || attfdwoptions) option
                -- Minor versions from 15.20 on keep a version of each column here, which differs between servers.
                WHERE option !~ '^pg_attver=')), ''),
        NULL, NULL FROM columns JOIN pg_type t ON t.oid = atttypid
    UNION ALL SELECT kind, identity, part, 'NOT NULL validation', 'not valid', NULL, NULL FROM columns
        JOIN pg_constraint ON conrelid = attrelid AND contype = 'n' AND conkey[1] = attnum AND NOT convalidated
    UNION ALL SELECT kind, identity, part, aspect, definition, NULL, NULL FROM indexes, LATERAL (VALUES
        ('options', (SELECT string_agg(option, ', ' ORDER BY option COLLATE "C") FROM unnest(reloptions) option)),
        ('tablespace', (SELECT quote_ident(spcname) FROM pg_tablespace WHERE oid = reltablespace))) v (aspect, definition)
    UNION ALL SELECT kind, identity, part, 'firing mode', CASE tgenabled WHEN 'D' THEN 'disabled' WHEN 'R' THEN 'replica'
        WHEN 'A' THEN 'always' END, NULL, NULL FROM triggers
    UNION ALL SELECT kind, identity, part, 'referenced index', conindid::regclass::text, NULL, NULL
        FROM constraints WHERE contype = 'f'
    -- The triggers of foreign keys and deferrable keys, which DISABLE TRIGGER ALL includes.
    UNION ALL SELECT DISTINCT kind, identity, '', 'internal triggers', 'disabled', NULL, NULL::int
        FROM relations r JOIN pg_trigger ON tgrelid = r.oid JOIN pg_constraint k ON k.oid = tgconstraint
        WHERE relkind = 'r' AND contype <> 't' AND tgenabled IN ('D', 'R')
    -- Since 16 an ICU locale is stored as a language tag.
    UNION ALL SELECT kind, identity, '', 'locale',
        coalesce(j ->> 'colllocale', j ->> 'colliculocale', j ->> 'collcollate'), NULL, 16
        FROM objects JOIN pg_collation c ON classid = c.tableoid AND objid = c.oid AND collprovider = 'i', to_jsonb(c) j
    -- Schema public belongs to the first superuser up to 14, and to pg_database_owner since.
    UNION ALL SELECT kind, identity, part, 'owner', owner::regrole::text, NULL, NULL FROM objects
        WHERE subid = 0 AND NOT (kind = 'schema' AND identity = '"public"' AND owner IN (10, 'pg_database_owner'::regrole))
    UNION ALL SELECT kind, identity, part, aspect, string_agg(grants, '; ' ORDER BY grants COLLATE "C"), NULL, boundary FROM (
        SELECT kind, identity, part, CASE privilege_type WHEN 'MAINTAIN' THEN 'MAINTAIN grants' ELSE 'grants' END AS aspect,
            CASE privilege_type WHEN 'MAINTAIN' THEN 17 END AS boundary,
            concat(string_agg(privilege_type || CASE WHEN is_grantable THEN '*' ELSE '' END, ', '
                    ORDER BY privilege_type COLLATE "C"),
                ' to ', CASE grantee WHEN 0 THEN 'PUBLIC' WHEN owner THEN 'OWNER' ELSE grantee::regrole::text END,
                ' by ' || nullif(grantor, owner)::regrole) AS grants
        FROM objects, aclexplode(nullif(acl, '{}')) GROUP BY 1, 2, 3, 4, 5, owner, grantee, grantor) g
        GROUP BY kind, identity, part, aspect, boundary
    UNION ALL SELECT kind, identity, part, 'grants', (SELECT string_agg(change, '; ' ORDER BY change COLLATE "C") FROM (
            SELECT concat(privilege_type, CASE WHEN is_grantable THEN '*' END,
                CASE WHEN bool_or(is_held) THEN ' to ' ELSE ' revoked from ' END,
                CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
            FROM (SELECT TRUE, * FROM aclexplode(nullif(acl, '{}'))
                UNION ALL SELECT FALSE, * FROM aclexplode(nullif(coalesce(initprivs, default_acl), '{}'))) a (is_held)
            WHERE grantee <> grantor AND privilege_type <> 'MAINTAIN'
            GROUP BY grantee, privilege_type, is_grantable HAVING bool_or(is_held) = bool_and(is_held)) c (change)), NULL, NULL
        FROM foreign_acls LEFT JOIN pg_init_privs ON (classoid, objoid, objsubid) = (classid, objid, subid)
    -- The comment of an extension comes with its version, and that of schema public with the server.
    UNION ALL SELECT kind, identity, part, 'comment', quote_literal(description), NULL, NULL
        FROM objects JOIN pg_description ON (classoid, objoid, objsubid) = (classid, objid, subid)
        WHERE kind <> 'extension' AND (kind, description) <> ('schema', 'standard public schema')
    UNION ALL SELECT kind, identity, part, 'security label of ' || quote_ident(provider), quote_literal(label), NULL, NULL
        FROM objects JOIN pg_seclabel ON (classoid, objoid, objsubid) = (classid, objid, subid)
)
SELECT facts.* FROM facts, scope WHERE definition IS NOT NULL AND (tables IS NULL
    OR kind = 'table' AND part !~ '^(trigger|policy|rule) '
        AND aspect !~ '^(owner|grants|MAINTAIN grants|comment|security label .*|tablespace|row security|replica identity)$')
