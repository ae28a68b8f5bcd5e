//! Reads the definition of a replica's target table from the catalog.

use std::collections::HashMap;

use pgcapture_engine::apply::{
    muting::Muting,
    table::{Column, Equality, FIRST_USER_OID, Form, Table, TypeStructure, has_varying_bytes},
};

use crate::postgres::{Connection, PgError, Row, catalog::PARTS, guard};

/// Returns one row per column of table `$2` in schema `$1`, or a single row with a NULL name for a
/// table without columns. The key is the primary key, else the replica identity index, else another
/// unique index on `NOT NULL` columns.
const COLUMNS: &str = "SELECT a.attname AS name, a.atttypid AS type_oid, t.typarray AS array_oid, \
     format_type(a.atttypid, -1) AS type_name, t.typcategory = 'A' AS is_array, \
     a.attgenerated <> '' AS is_generated, a.attidentity = 'a' AS is_always_identity, \
     (a.attnum = ANY ((k.indkey::int2[])[0:k.indnkeyatts - 1])) IS TRUE AS is_key, c.relkind = 'p' AS is_partitioned, \
     (SELECT count(*) FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid \
      AND (i.indisunique OR i.indisexclusion)) > (k.indkey IS NOT NULL)::int AS is_strict, \
     EXISTS (SELECT FROM pg_catalog.pg_trigger g WHERE g.tgrelid = c.oid AND NOT g.tgisinternal \
      AND g.tgenabled IN ('R', 'A')) AS has_triggers, \
     t.typreceive = 0 AS is_text_only, q.operator, q.type_name AS operand_type, \
     c.relreplident = 'f' AS has_full_identity \
     FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
     LEFT JOIN LATERAL (SELECT i.indkey, i.indnkeyatts FROM pg_catalog.pg_index i \
      WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid AND i.indimmediate \
      AND i.indpred IS NULL AND i.indexprs IS NULL \
      AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute x WHERE x.attrelid = c.oid \
       AND x.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1]) AND NOT x.attnotnull) \
      ORDER BY i.indisprimary DESC, i.indisreplident DESC, i.indexrelid LIMIT 1) k ON true \
     LEFT JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
     LEFT JOIN pg_catalog.pg_type t ON t.oid = a.atttypid \
     LEFT JOIN LATERAL (WITH RECURSIVE base (oid) AS (SELECT a.atttypid UNION ALL SELECT typbasetype \
       FROM base JOIN pg_catalog.pg_type USING (oid) WHERE typbasetype <> 0) \
      SELECT format('OPERATOR(%s.%s)', oprnamespace::regnamespace, oprname), format_type(opcintype, NULL) \
      FROM base JOIN pg_catalog.pg_opclass ON opcintype = base.oid AND opcdefault \
      JOIN pg_catalog.pg_am m ON m.oid = opcmethod AND amname = 'btree' \
      JOIN pg_catalog.pg_amop ON amopfamily = opcfamily AND amopstrategy = 3 \
       AND amoplefttype = opcintype AND amoprighttype = opcintype \
      JOIN pg_catalog.pg_operator o ON o.oid = amopopr \
      WHERE a.atttypid >= 16384 AND oprnamespace <> 'pg_catalog'::regnamespace \
      UNION ALL SELECT '=', format_type(oid, NULL) FROM base JOIN pg_catalog.pg_type e USING (oid) \
      WHERE e.typtype = 'e' AND oid <> a.atttypid LIMIT 1) q (operator, type_name) ON true \
     WHERE c.relkind IN ('r', 'p') AND n.nspname = $1::name AND c.relname = $2::name ORDER BY a.attnum";

/// Returns whether the table with this qualified name exists.
pub(super) async fn has_table(connection: &mut Connection, name: &str) -> Result<bool, PgError> {
    let sql = "SELECT to_regclass($1) IS NOT NULL";
    connection.query_value(sql, &[&name]).await
}

/// Describes a table, or returns `None` if it does not exist.
pub(super) async fn describe(
    connection: &mut Connection,
    schema: &str,
    name: &str,
) -> Result<Option<Table>, PgError> {
    let rows = connection.query(COLUMNS, &[&schema, &name]).await?;
    let Some(first) = rows.first() else {
        return Ok(None);
    };
    let (mut column_rows, mut users_types) = (Vec::new(), Vec::new());
    for row in &rows {
        if let Some(type_oid) = row.get::<Option<u32>>("type_oid")? {
            column_rows.push(row);
            users_types.extend((type_oid >= FIRST_USER_OID).then_some(type_oid));
        }
    }
    let types = match users_types.is_empty() {
        true => HashMap::new(),
        false => component_types(connection, &users_types).await?,
    };
    let (mut columns, mut key) = (Vec::new(), Vec::new());
    for row in column_rows {
        let column = column_of(row, &types)?;
        if row.get::<bool>("is_key")? {
            key.push(column.name.clone());
        }
        columns.push(column);
    }
    Ok(Some(Table {
        schema: schema.to_owned(),
        name: name.to_owned(),
        key,
        is_partitioned: first.get("is_partitioned")?,
        is_strict: first.get("is_strict")?,
        has_triggers: first.get("has_triggers")?,
        has_full_identity: first.get("has_full_identity")?,
        guard: None,
        unsafe_defaults: Vec::new(),
        columns,
    }))
}

fn column_of(row: &Row, types: &HashMap<u32, TypeStructure>) -> Result<Column, PgError> {
    let type_oid: u32 = row.get("type_oid")?;
    let equality = match row.get::<Option<String>>("operator")? {
        Some(operator) => Some(Equality {
            operator,
            type_name: row.get("operand_type")?,
        }),
        None => None,
    };
    Ok(Column {
        name: row.get("name")?,
        type_oid,
        array_oid: row.get("array_oid")?,
        type_name: row.get("type_name")?,
        form: Form::of(type_oid, types),
        has_varying_bytes: has_varying_bytes(type_oid, row.get("is_array")?, types),
        is_text_only: row.get("is_text_only")?,
        is_generated: row.get("is_generated")?,
        is_always_identity: row.get("is_always_identity")?,
        equality,
    })
}

/// Replaces the column types of a guarded table with the types used to bind its values.
pub(super) async fn use_bound_types(
    connection: &mut Connection,
    muting: &Muting,
    columns: &mut [Column],
) -> Result<(), PgError> {
    let types: Vec<_> = columns.iter().map(|column| column.type_oid).collect();
    if types.iter().all(|oid| *oid < FIRST_USER_OID) {
        return Ok(());
    }
    let bound = guard::bound_types(connection, muting, &types).await?;
    let parts = component_types(connection, &Vec::from_iter(bound.iter().map(|it| it.oid))).await?;
    for (column, bound) in columns.iter_mut().zip(bound) {
        column.type_oid = bound.oid;
        column.array_oid = bound.array_oid;
        column.is_text_only = bound.is_text_only;
        column.form = Form::of(bound.oid, &parts);
    }
    Ok(())
}

/// Returns the component types of `types`, recursively.
async fn component_types(
    connection: &mut Connection,
    types: &[u32],
) -> Result<HashMap<u32, TypeStructure>, PgError> {
    let sql = format!(
        "WITH RECURSIVE part (oid) AS (SELECT unnest($1) UNION SELECT x.oid FROM part p \
         JOIN pg_catalog.pg_type t ON t.oid = p.oid CROSS JOIN LATERAL ({PARTS}) x (oid)) \
         SELECT t.oid, nullif(t.typbasetype, 0) AS base, \
         CASE WHEN t.typsend = 'pg_catalog.array_send'::pg_catalog.regproc THEN nullif(t.typelem, 0) END AS element, \
         (SELECT array_agg(m.atttypid ORDER BY m.attnum) FROM pg_catalog.pg_attribute m \
          WHERE t.typrelid <> 0 AND m.attrelid = t.typrelid AND m.attnum > 0 AND NOT m.attisdropped) AS members \
         FROM part JOIN pg_catalog.pg_type t ON t.oid = part.oid"
    );
    let mut structures = HashMap::new();
    for row in connection.query(&sql, &[&types]).await? {
        let structure = match (row.get("base")?, row.get("element")?, row.get("members")?) {
            (Some(base), _, _) => TypeStructure::Base(base),
            (None, Some(element), _) => TypeStructure::Elements(element),
            (None, None, Some(members)) => TypeStructure::Members(members),
            (None, None, None) => continue,
        };
        structures.insert(row.get("oid")?, structure);
    }
    Ok(structures)
}
