CREATE OR REPLACE FUNCTION pg_temp.pgcapture_replay(statement text, settings jsonb, path text)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $wrapper$
DECLARE
    -- Lists the constants in all definitions whose types, given as $1, are parsed under a missing setting.
    constants_sql constant text := $sql$SELECT ARRAY(SELECT found[1] FROM (
        SELECT adbin::text FROM pg_attrdef UNION ALL SELECT conbin::text FROM pg_constraint
        UNION ALL SELECT concat(indexprs, indpred) FROM pg_index UNION ALL SELECT relpartbound::text FROM pg_class
        UNION ALL SELECT concat(polqual, polwithcheck) FROM pg_policy UNION ALL SELECT typdefaultbin::text FROM pg_type
        UNION ALL SELECT concat(ev_qual, ev_action) FROM pg_rewrite WHERE oid >= 16384
        UNION ALL SELECT concat(proargdefaults, prosqlbody) FROM pg_proc WHERE oid >= 16384
        UNION ALL SELECT tgqual::text FROM pg_trigger
    ) trees (tree), regexp_matches(tree, ':consttype (?:' || array_to_string($1, '|') || ') [^}]*(:constvalue [0-9][^}]*)', 'g') found)$sql$;
    optional record;
    missing text;
    types oid[];
    before text[];
    after text[];
BEGIN
    PERFORM set_config(key, value, true) FROM jsonb_each_text(settings) WHERE key IN ('TimeZone', 'DateStyle',
        'IntervalStyle', 'xmloption', 'standard_conforming_strings', 'default_table_access_method', 'array_nulls',
        'bytea_output', 'extra_float_digits', 'transform_null_equals', 'xmlbinary');
    -- These settings name files that this server may lack. Few statements depend on them.
    FOR optional IN SELECT name, settings ->> name AS value, parsed::regtype[]::oid[] FROM (VALUES
        ('lc_monetary', '{money, _money}'),
        ('timezone_abbreviations', '{timestamptz, _timestamptz, timetz, _timetz, tstzrange, tstzmultirange}')
    ) known (name, parsed) WHERE settings ->> name <> current_setting(name)
    LOOP
        BEGIN
            PERFORM set_config(optional.name, optional.value, true);
        EXCEPTION WHEN invalid_parameter_value THEN
            IF statement ~ '[''$]' THEN
                missing := concat_ws(' and ', missing, format('%s %L', optional.name, optional.value));
                types := types || optional.parsed;
            END IF;
        END;
    END LOOP;
    IF missing IS NOT NULL THEN
        EXECUTE constants_sql INTO before USING types;
    END IF;
    -- For the event triggers of a replica that is also a source. The applier's own statements have no recorded settings.
    PERFORM set_config('pgcapture.replays_source', 'on', true) WHERE settings <> '{}';
    PERFORM set_config('search_path', path, true);
    EXECUTE statement;
    SET CONSTRAINTS ALL IMMEDIATE;
    IF missing IS NOT NULL THEN
        PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
        EXECUTE constants_sql INTO after USING types;
        IF EXISTS (SELECT unnest(after) EXCEPT ALL SELECT unnest(before)) THEN
            RAISE feature_not_supported USING MESSAGE = format(
                'the statement has a constant that depends on %s, which must be installed on this server', missing);
        END IF;
    END IF;
    RETURN true;
END
$wrapper$
