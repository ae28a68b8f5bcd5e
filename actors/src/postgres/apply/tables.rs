//! Reads the definition of a replica's target table from the catalog.

use std::collections::HashMap;

use pgcapture_engine::apply::{
    muting::Muting,
    table::{Column, Equality, FIRST_USER_OID, Form, Table, TypeStructure},
};

use crate::postgres::{
    PgError,
    catalog::PARTS,
    connection::wire::Wire,
    guard, quote_literal,
    row::{flag, owned, parsed, text},
};

/// Returns one row per column, or a single row with a NULL name for a table without columns. The
/// key is the primary key, else the replica identity index, else another unique index on `NOT NULL`
/// columns.
const COLUMNS: &str = "SELECT a.attname, a.atttypid, t.typarray, format_type(a.atttypid, NULL), \
     a.attgenerated <> '', a.attidentity = 'a', \
     a.attnum = ANY ((k.indkey::int2[])[0:k.indnkeyatts - 1]), c.relkind = 'p', \
     (SELECT count(*) FROM pg_catalog.pg_index i WHERE i.indrelid = c.oid \
      AND (i.indisunique OR i.indisexclusion)) > (k.indkey IS NOT NULL)::int, \
     EXISTS (SELECT FROM pg_catalog.pg_trigger g WHERE g.tgrelid = c.oid AND NOT g.tgisinternal \
      AND g.tgenabled IN ('R', 'A')), \
     t.typreceive = 0, q.operator, q.type_name, c.relreplident = 'f' \
     FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
     LEFT JOIN LATERAL (SELECT i.indkey, i.indnkeyatts FROM pg_catalog.pg_index i \
      WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid AND i.indimmediate \
      AND i.indpred IS NULL AND i.indexprs IS NULL \
      AND NOT EXISTS (SELECT FROM pg_catalog.pg_attribute x WHERE x.attrelid = c.oid \
       AND x.attnum = ANY (i.indkey::int2[]) AND NOT x.attnotnull) \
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
      WHERE a.atttypid >= 16384 AND oprnamespace <> 'pg_catalog'::regnamespace LIMIT 1) q (operator, type_name) ON true \
     WHERE c.relkind IN ('r', 'p')";

/// Describes a table, or returns `None` if it does not exist.
pub(super) async fn describe(
    wire: &mut Wire,
    schema: &str,
    name: &str,
) -> Result<Option<Table>, PgError> {
    let (schema_literal, name_literal) = (quote_literal(schema), quote_literal(name));
    let sql = format!(
        "{COLUMNS} AND n.nspname = {schema_literal} AND c.relname = {name_literal} ORDER BY a.attnum"
    );
    let rows = wire.query(&sql).await?;
    let Some(first) = rows.first() else {
        return Ok(None);
    };
    let columns = || rows.iter().filter(|row| text(row, 0).is_some());
    let users_types = columns().filter_map(|row| parsed(row, 1));
    let users_types: Vec<u32> = users_types.filter(|oid| *oid >= FIRST_USER_OID).collect();
    let types = match users_types.is_empty() {
        true => HashMap::new(),
        false => component_types(wire, &users_types).await?,
    };
    Ok(Some(Table {
        schema: schema.to_owned(),
        name: name.to_owned(),
        key: columns()
            .filter(|row| flag(row, 6))
            .map(|row| owned(row, 0))
            .collect(),
        is_partitioned: flag(first, 7),
        is_strict: flag(first, 8),
        has_triggers: flag(first, 9),
        has_full_identity: flag(first, 13),
        guard: None,
        unsafe_defaults: Vec::new(),
        columns: columns()
            .map(|row| {
                let type_oid = parsed(row, 1).unwrap_or_default();
                Column {
                    name: owned(row, 0),
                    type_oid,
                    array_oid: parsed(row, 2).unwrap_or_default(),
                    type_name: owned(row, 3),
                    form: Form::of(type_oid, &types),
                    is_text_only: flag(row, 10),
                    is_generated: flag(row, 4),
                    is_always_identity: flag(row, 5),
                    equality: text(row, 11).map(|operator| Equality {
                        operator: operator.to_owned(),
                        type_name: owned(row, 12),
                    }),
                }
            })
            .collect(),
    }))
}

/// Replaces the column types of a guarded table with the types used to bind its values.
pub(super) async fn use_bound_types(
    wire: &mut Wire,
    muting: &Muting,
    columns: &mut [Column],
) -> Result<(), PgError> {
    let types: Vec<_> = columns.iter().map(|column| column.type_oid).collect();
    if types.iter().all(|oid| *oid < FIRST_USER_OID) {
        return Ok(());
    }
    let bound = guard::bound_types(wire, muting, &types).await?;
    let parts = component_types(wire, &Vec::from_iter(bound.iter().map(|it| it.oid))).await?;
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
    wire: &mut Wire,
    types: &[u32],
) -> Result<HashMap<u32, TypeStructure>, PgError> {
    let types: Vec<_> = types.iter().map(u32::to_string).collect();
    let sql = format!(
        "WITH RECURSIVE part (oid) AS (SELECT unnest('{{{}}}'::oid[]) UNION SELECT x.oid FROM part p \
         JOIN pg_catalog.pg_type t ON t.oid = p.oid CROSS JOIN LATERAL ({PARTS}) x (oid)) \
         SELECT t.oid, t.typbasetype, \
         CASE WHEN t.typsend = 'pg_catalog.array_send'::pg_catalog.regproc THEN t.typelem ELSE 0 END, \
         (SELECT string_agg(m.atttypid::text, ',' ORDER BY m.attnum) FROM pg_catalog.pg_attribute m \
          WHERE t.typrelid <> 0 AND m.attrelid = t.typrelid AND m.attnum > 0 AND NOT m.attisdropped) \
         FROM part JOIN pg_catalog.pg_type t ON t.oid = part.oid",
        types.join(",")
    );
    let rows = wire.query(&sql).await?;
    let made = rows.iter().filter_map(|row| {
        let part = |at| parsed(row, at).filter(|oid: &u32| *oid != 0);
        let members = || {
            let oids = text(row, 3)?.split(',').map(str::parse);
            oids.collect::<Result<Vec<u32>, _>>().ok()
        };
        let made = part(1).map(TypeStructure::Base);
        let made = made.or_else(|| part(2).map(TypeStructure::Elements));
        Some((
            part(0)?,
            made.or_else(|| members().map(TypeStructure::Members))?,
        ))
    });
    Ok(made.collect())
}
