//! Adds the extensions, enums, sequences and routines that no captured table uses yet to the plan of a replica that replays DDL.

use pgcapture_engine::apply::initial_copy::{ReplicaCatalog, UnusedKind, UnusedObject};

use super::{CopyError, Plan, target::unfinished_objects_sql};
use crate::postgres::{Connection, PgError, stand_ins::private_schemas};

/// Lists the types, relations, routines and operators outside the system catalog.
const NAMED_OBJECTS: &str = "SELECT catalog, id, format('%I.%I', nspname, name) AS name FROM (\
      SELECT tableoid, oid, typnamespace, typname FROM pg_type WHERE typrelid = 0 AND typarray <> 0 \
      UNION ALL SELECT tableoid, oid, relnamespace, relname FROM pg_class \
      UNION ALL SELECT tableoid, oid, pronamespace, proname FROM pg_proc \
      UNION ALL SELECT tableoid, oid, oprnamespace, oprname FROM pg_operator) o (catalog, id, schema, name) \
     JOIN pg_namespace n ON n.oid = schema WHERE id >= 16384";

/// Lists the enums and the independent, logged sequences in `public` and in the schemas `$1`.
const ENUMS_AND_SEQUENCES: &str = "SELECT classid, objid, is_enum, nspname AS schema, name, \
      format('%I.%I', nspname, name) AS qualified_name FROM (\
      SELECT tableoid, oid, true, typnamespace, typname FROM pg_type WHERE typtype = 'e' \
      UNION ALL SELECT tableoid, oid, false, relnamespace, relname FROM pg_class WHERE relkind = 'S' AND relpersistence = 'p'\
     ) o (classid, objid, is_enum, schema, name) JOIN pg_namespace n ON n.oid = schema \
     WHERE nspname = ANY ($1::name[] || 'public'::name) \
     AND NOT EXISTS (SELECT FROM pg_depend d WHERE (d.classid, d.objid) = (o.classid, o.objid) AND deptype <> 'n') \
     ORDER BY 1, 2";

/// Lists the routines in `public` and in the schemas `$1` that every role can create. The copy does not parse
/// a body that is a string. Omits the overloads of built-in routines, which change how definitions are restored.
///
/// A routine requires its overloads, because a call could otherwise select another routine than on the source.
/// A required array type, row type or member of an extension is replaced by the object that it is a part of.
const ROUTINES: &str = "SELECT p.tableoid AS classid, p.oid AS objid, nspname AS schema, proname AS name, \
      format('%I.%I', nspname, proname) AS qualified_name, r.catalogs, r.objects \
     FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace JOIN pg_language l ON l.oid = prolang, LATERAL (\
      WITH RECURSIVE used (catalog, id) AS (SELECT refclassid, refobjid FROM pg_depend \
        WHERE classid = p.tableoid AND objid = p.oid AND refobjid >= 16384 AND refclassid <> n.tableoid \
       UNION SELECT tableoid, oid FROM pg_proc WHERE proname = p.proname AND pronamespace = n.oid \
       UNION SELECT refclassid, refobjid FROM used JOIN pg_depend ON classid = catalog AND objid = id AND objsubid = 0 \
        WHERE deptype IN ('i', 'e')) \
      SELECT coalesce(array_agg(catalog), '{}') AS catalogs, coalesce(array_agg(id), '{}') AS objects FROM used \
      WHERE NOT EXISTS (SELECT FROM pg_depend WHERE classid = catalog AND objid = id AND objsubid = 0 AND deptype IN ('i', 'e'))) r \
     WHERE nspname = ANY ($1::name[] || 'public'::name) AND p.oid >= 16384 AND lanname IN ('sql', 'plpgsql') \
     AND prokind IN ('f', 'p') AND prosqlbody IS NULL AND NOT prosecdef AND NOT proleakproof AND prosupport = 0 \
     AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype) \
     AND NOT EXISTS (SELECT FROM unnest(proconfig) setting WHERE setting !~ '^search_path=') \
     AND NOT EXISTS (SELECT FROM pg_proc b WHERE b.proname = p.proname AND b.oid < 16384) \
     AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = p.tableoid AND objid = p.oid AND deptype <> 'n') ORDER BY 2";

/// Lists the extensions that a table's definition is likely to use, unlike `pg_stat_statements`, for example.
///
/// An operator that hides a polymorphic built-in one, as in `intarray`, is a side effect: it changes how definitions are restored.
const EXTENSIONS: &str = "SELECT e.tableoid AS classid, e.oid AS objid, nspname AS schema, extname AS name, \
      array_remove(array_agg(DISTINCT quote_ident(nspname) || '.' || quote_ident(coalesce(relname, proname, r.oprname, m.typname))), NULL) AS names, \
      bool_or(classid IN ('pg_event_trigger'::regclass, 'pg_namespace'::regclass) OR c.relkind IN ('r', 'p') \
       OR r.oprleft < 16384 AND r.oprright < 16384 AND (SELECT typcategory = 'A' FROM pg_type WHERE oid = r.oprleft) \
        AND EXISTS (SELECT FROM pg_operator b JOIN pg_type t ON t.oid = b.oprleft AND typtype = 'p' \
         WHERE b.oprname = r.oprname AND b.oid < 16384)) IS TRUE AS has_side_effects \
     FROM pg_extension e JOIN pg_namespace n ON n.oid = extnamespace \
     JOIN pg_depend ON (refclassid, refobjid, deptype) = (e.tableoid, e.oid, 'e') \
     LEFT JOIN pg_class c ON classid = 'pg_class'::regclass AND c.oid = objid \
     LEFT JOIN pg_proc p ON classid = 'pg_proc'::regclass AND p.oid = objid \
     LEFT JOIN pg_operator r ON classid = 'pg_operator'::regclass AND r.oid = objid \
     LEFT JOIN pg_type m ON classid = 'pg_type'::regclass AND m.oid = objid \
     WHERE e.oid >= 16384 AND extname <> 'pgcapture' GROUP BY 1, 2, 3, 4 \
     HAVING bool_or(provolatile = 'i' OR classid IN ('pg_opclass'::regclass, 'pg_ts_dict'::regclass)) ORDER BY 2";

const TRUSTED_EXTENSIONS: &str = "SELECT name FROM pg_available_extensions JOIN pg_available_extension_versions USING (name) \
     WHERE version = default_version AND trusted AND requires IS NULL";

/// The copy creates no schema `public`, because every new database has one.
const UNWRITABLE_SCHEMAS: &str = "SELECT nspname FROM pg_namespace WHERE NOT has_schema_privilege(oid, 'CREATE') \
     UNION SELECT 'public' WHERE to_regnamespace('public') IS NULL";

impl Plan {
    /// Adds the unused objects that the replica accepts. Returns the descriptions of the others.
    pub(super) async fn add_unused(
        &mut self,
        source: &mut Connection,
        replica: &mut Connection,
    ) -> Result<Vec<String>, CopyError> {
        if !self.replays_ddl {
            return Ok(Vec::new());
        }
        let objects = read_objects(source, &self.schemas).await;
        let mut objects = objects.map_err(CopyError::on_source("list the unused objects"))?;
        objects.retain(|object| !self.needed.objects.contains(&object.id));
        if objects.is_empty() {
            return Ok(Vec::new());
        }
        let catalog = read_catalog(replica, &objects, &self.schemas).await;
        let catalog = catalog.map_err(CopyError::on_target("look for existing objects"))?;
        let selection = catalog.select(objects, &self.needed.objects);
        for object in selection.copied {
            self.add_object(object);
        }
        Ok(selection.omitted)
    }

    /// A sequence gets its value later, when the node advances the replica's sequences.
    fn add_object(&mut self, object: UnusedObject) {
        let UnusedObject { schema, name, .. } = object;
        self.needed.objects.insert(object.id);
        let is_built_in = matches!(&*schema, "public" | "pg_catalog");
        if !is_built_in && !self.schemas.contains(&schema) {
            self.schemas.push(schema.clone());
        }
        if object.kind == UnusedKind::Extension {
            self.extensions.push(name);
        }
    }
}

async fn read_objects(
    source: &mut Connection,
    schemas: &[String],
) -> Result<Vec<UnusedObject>, PgError> {
    let mut objects = Vec::new();
    for row in source.query(ENUMS_AND_SEQUENCES, &[&schemas]).await? {
        objects.push(UnusedObject {
            id: (row.get("classid")?, row.get("objid")?),
            kind: match row.get("is_enum")? {
                true => UnusedKind::Enum,
                false => UnusedKind::Sequence,
            },
            schema: row.get("schema")?,
            name: row.get("name")?,
            names: vec![row.get("qualified_name")?],
            requires: Vec::new(),
            has_side_effects: false,
        });
    }
    for row in source.query(EXTENSIONS, &[]).await? {
        objects.push(UnusedObject {
            id: (row.get("classid")?, row.get("objid")?),
            kind: UnusedKind::Extension,
            schema: row.get("schema")?,
            name: row.get("name")?,
            names: row.get("names")?,
            requires: Vec::new(),
            has_side_effects: row.get("has_side_effects")?,
        });
    }
    for row in source.query(ROUTINES, &[&schemas]).await? {
        let (catalogs, ids): (Vec<u32>, Vec<u32>) = (row.get("catalogs")?, row.get("objects")?);
        objects.push(UnusedObject {
            id: (row.get("classid")?, row.get("objid")?),
            kind: UnusedKind::Routine,
            schema: row.get("schema")?,
            name: row.get("name")?,
            names: vec![row.get("qualified_name")?],
            requires: catalogs.into_iter().zip(ids).collect(),
            has_side_effects: false,
        });
    }
    Ok(objects)
}

/// `copied_schemas` are the schemas that the copy shares in any case.
async fn read_catalog(
    replica: &mut Connection,
    objects: &[UnusedObject],
    copied_schemas: &[String],
) -> Result<ReplicaCatalog, PgError> {
    let mut catalog = ReplicaCatalog::default();
    let unfinished = unfinished_objects_sql(replica).await?;
    let installed = format!(
        "SELECT extname, nspname FROM pg_extension e JOIN pg_namespace n ON n.oid = extnamespace \
         WHERE e.oid NOT IN ({unfinished})"
    );
    for row in replica.query(&installed, &[]).await? {
        let (name, schema) = (row.get("extname")?, row.get("nspname")?);
        catalog.installed_extensions.insert(name, schema);
    }
    let trusted = replica.query_column::<String>(TRUSTED_EXTENSIONS, &[]);
    catalog.trusted_extensions.extend(trusted.await?);
    let unwritable = replica.query_column::<String>(UNWRITABLE_SCHEMAS, &[]);
    catalog.closed_schemas.extend(unwritable.await?);
    let occupied = format!(
        "SELECT nspname FROM pg_namespace n WHERE EXISTS (SELECT FROM pg_depend \
         WHERE refclassid = n.tableoid AND refobjid = n.oid AND deptype = 'n' AND objid NOT IN ({unfinished}))"
    );
    let occupied: Vec<String> = replica.query_column(&occupied, &[]).await?;
    let private = private_schemas(replica, Some(&occupied)).await?.into_iter();
    let private = private.filter(|schema| !copied_schemas.contains(schema));
    catalog.closed_schemas.extend(private);
    let names = Vec::from_iter(objects.iter().flat_map(|it| it.names.iter().cloned()));
    let taken = format!(
        "SELECT name FROM ({NAMED_OBJECTS}) o WHERE name = ANY ($1) AND id NOT IN ({unfinished})"
    );
    let taken: Vec<String> = replica.query_column(&taken, &[&names]).await?;
    catalog.taken_names.extend(taken);
    Ok(catalog)
}
