-- Roles, and the settings, owner and grants of the database: what pg_dump leaves out of a schema.
--
-- Columns: the topic; the name of the fact; a hash of its value, because applications keep keys in settings; the role
-- that must be new for the fact to be copied; the name of the setting; the statement that copies it. The caller's
-- `target` has the name and major version of the database that the statements are for.
settings AS (
    SELECT setdatabase, r.oid::regrole::text AS role, name, value,
        -- The values of these settings are lists of names, each of which must be a literal of its own.
        format(' SET %I TO %s', name, CASE WHEN name IN ('search_path', 'temp_tablespaces') THEN coalesce((
            SELECT string_agg(quote_literal(coalesce(replace(item[1], '""', '"'), lower(item[2]))), ', ' ORDER BY place)
            FROM regexp_matches(value, '"((?:[^"]|"")*)"|([^", ]+)', 'g') WITH ORDINALITY m (item, place)), '''''')
            ELSE quote_literal(value) END) AS clause
    FROM pg_db_role_setting LEFT JOIN pg_roles r ON r.oid = setrole, unnest(setconfig) setting,
        split_part(setting, '=', 1) name, substr(setting, length(name) + 2) value
    -- Each server's administrator decides this.
    WHERE lower(name) <> 'pgcapture.replay_as_superuser'
),
roles AS (SELECT *, oid::regrole::text AS role FROM pg_roles WHERE rolname !~ '^(pg_|pgcapture_replay$)'),
-- From 16 on, the creator of a role gets a membership with only the ADMIN option, which it cannot revoke. Ours do not count.
memberships AS (
    SELECT * FROM pg_auth_members m
    WHERE pg_get_userbyid(member) <> current_user OR NOT to_jsonb(m) @> '{"inherit_option": false, "set_option": false}'
),
this AS (SELECT * FROM pg_database WHERE datname = current_database()),
facts (place, topic, name, value, new_role, setting, statement) AS (
    SELECT 1, 'role', 'role ' || role, concat(attributes, extract(epoch FROM rolvaliduntil)), role, NULL,
        concat('CREATE ROLE ', role, attributes, ' VALID UNTIL ' || quote_literal(rolvaliduntil),
            '; COMMENT ON ROLE ' || role || ' IS ' || quote_literal(shobj_description(oid, 'pg_authid')))
        FROM roles, concat(CASE WHEN rolsuper THEN ' SUPERUSER' END, CASE WHEN NOT rolinherit THEN ' NOINHERIT' END,
            CASE WHEN rolcreaterole THEN ' CREATEROLE' END, CASE WHEN rolcreatedb THEN ' CREATEDB' END,
            CASE WHEN rolcanlogin THEN ' LOGIN' END, CASE WHEN rolreplication THEN ' REPLICATION' END,
            CASE WHEN rolbypassrls THEN ' BYPASSRLS' END, ' CONNECTION LIMIT ' || nullif(rolconnlimit, -1)) attributes
    UNION ALL SELECT 2, 'password', role, password, role, NULL,
        'ALTER ROLE ' || role || ' PASSWORD ' || quote_literal(password) FROM roles JOIN passwords USING (oid)
    -- A membership has the options INHERIT and SET since 16. One with neither must not become a full one on 15.
    UNION ALL SELECT 3, 'role', format('membership of %s in %s', role, roleid::regrole), '', NULL, NULL,
        CASE WHEN major >= 16 OR inherits OR sets IS NOT false THEN concat('GRANT ', roleid::regrole, ' TO ', role,
            CASE WHEN major >= 16 AND sets IS NOT NULL
                THEN format(' WITH ADMIN %s, INHERIT %s, SET %s', admin::text, inherits::text, sets::text)
                WHEN admin THEN ' WITH ADMIN OPTION' END) END
        FROM target, roles JOIN (
            SELECT roleid, member, bool_or(admin_option), bool_or((to_jsonb(m)->>'inherit_option')::boolean),
                bool_or((to_jsonb(m)->>'set_option')::boolean) FROM memberships m GROUP BY 1, 2
        ) m (roleid, member, has_admin, inherits, sets) ON member = oid,
        -- From 16 on, only a superuser can give itself this option.
        LATERAL (SELECT has_admin AND (major < 16 OR rolsuper OR rolname <> current_user)) a (admin)
    -- This fact has no statement. A new membership is copied with its options, and an existing one keeps
    -- them.
    UNION ALL SELECT 3, 'role', format('admin option of %s in %s', role, roleid::regrole), '', NULL, NULL, NULL
        FROM roles JOIN memberships ON member = roles.oid AND admin_option
    -- Before 16 a membership inherits if its role does. From 16 on, ALTER ROLE no longer changes existing memberships.
    UNION ALL SELECT 3, 'role', format('%s FALSE of %s in %s', option, role, roleid::regrole), '', NULL, NULL, NULL
        FROM roles JOIN memberships m ON member = roles.oid,
        LATERAL (VALUES ('INHERIT', coalesce((to_jsonb(m)->>'inherit_option')::boolean, rolinherit)),
            ('SET', coalesce((to_jsonb(m)->>'set_option')::boolean, true))) a (option, is_on)
        GROUP BY option, role, roleid HAVING NOT bool_or(is_on)
    UNION ALL SELECT 4, 'role', format('%s on parameter %s for %s', privilege_type, parname, role), '', NULL, NULL,
        CASE WHEN major >= 15 THEN concat('GRANT ', privilege_type, ' ON PARAMETER ', quote_ident(parname), ' TO ', role,
            CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END) END
        FROM target, parameters, aclexplode(paracl)
        JOIN (SELECT oid, role FROM roles WHERE NOT rolsuper UNION ALL SELECT 0, 'PUBLIC') r ON oid = grantee
    UNION ALL SELECT 5, 'role', format('setting %s of %s', name, coalesce('role ' || role, 'all roles (set it manually)')),
        value, role, name, 'ALTER ROLE ' || role || clause FROM settings WHERE setdatabase = 0
    -- The fence is ours to set.
    UNION ALL SELECT 6, 'setting', concat('setting ', name, ' of role ' || role), value, NULL, name,
        concat('ALTER ', 'ROLE ' || role || ' IN ', 'DATABASE ', quote_ident(database), clause)
        FROM target, settings JOIN this ON oid = setdatabase
        WHERE role IS NOT NULL OR name <> 'default_transaction_read_only'
    UNION ALL SELECT 7, 'setting', 'connection limit', datconnlimit::text, NULL, NULL,
        format('ALTER DATABASE %I CONNECTION LIMIT %s', database, datconnlimit) FROM target, this
    UNION ALL SELECT 7, 'setting', 'IS_TEMPLATE', '', NULL, NULL,
        format('ALTER DATABASE %I IS_TEMPLATE true', database) FROM target, this WHERE datistemplate
    UNION ALL SELECT 7, 'setting', 'comment', description, NULL, NULL,
        format('COMMENT ON DATABASE %I IS %L', database, description)
        FROM target, this, shobj_description(oid, 'pg_database') description WHERE oid >= 16384 AND description IS NOT NULL
    -- The labels of roles and databases are only compared.
    UNION ALL SELECT 7, 'role', format('security label of %I on role %s', provider, role), label, NULL, NULL, NULL
        FROM pg_shseclabel JOIN roles ON classoid = 'pg_authid'::regclass AND objoid = oid
    UNION ALL SELECT 7, 'setting', format('security label of %I', provider), label, NULL, NULL, NULL
        FROM pg_shseclabel JOIN this ON classoid = 'pg_database'::regclass AND objoid = oid
    UNION ALL SELECT 8, 'setting', 'owner', datdba::regrole::text, NULL, NULL,
        format('ALTER DATABASE %I OWNER TO %s', database, datdba::regrole) FROM target, this
    UNION ALL SELECT 9, 'setting', 'grants', string_agg(privilege_type || holder, ',' ORDER BY (privilege_type || holder) COLLATE "C"),
        NULL, NULL, concat(format('REVOKE ALL ON DATABASE %I FROM PUBLIC', database),
            string_agg(format('; GRANT %s ON DATABASE %I TO ', privilege_type, database) || holder, ''))
        FROM target, this LEFT JOIN LATERAL (
            SELECT privilege_type, concat(CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
                CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END) AS holder
            FROM aclexplode(nullif(coalesce(datacl, acldefault('d', datdba)), '{}')) WHERE grantee <> datdba) g ON true
        GROUP BY database
)
-- The caller has all identifiers quoted. Names are shown to the user, so simple ones lose their quotes.
SELECT topic, regexp_replace(name, simple, '\1\2', 'g') AS name, sha256(convert_to(coalesce(value, ''), 'UTF8'))::text AS hash,
    regexp_replace(new_role, simple, '\1\2') AS new_role, setting, statement
FROM facts, concat('(^| )"([a-z_][a-z0-9_]*)"(?= |$)') simple ORDER BY place, 2
