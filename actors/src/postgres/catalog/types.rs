//! Inspects type composition: which types lack a binary format, and where a binary value contains
//! text.

use pgcapture_engine::decode::{
    charset::Charset,
    transcode::{Shape, Shapes, Transcoder},
    value_format::RequestedFormat,
};
use pgcapture_values::oid::FIRST_NORMAL;

use crate::postgres::{Connection, PgError, Row, connection::wire::Wire, row::only};

/// Selects the component types of `pg_type` row `t`: a domain's base type, an array's element type,
/// a composite's member types, or a range's subtype.
pub(in crate::postgres) const PARTS: &str = "SELECT t.typbasetype WHERE t.typbasetype <> 0 \
     UNION ALL SELECT t.typelem \
     WHERE t.typelem <> 0 AND t.typsend = 'pg_catalog.array_send'::pg_catalog.regproc \
     UNION ALL SELECT r.rngsubtype FROM pg_catalog.pg_range r \
     WHERE t.oid IN (r.rngtypid, r.rngmultitypid) \
     UNION ALL SELECT m.atttypid FROM pg_catalog.pg_attribute m \
     WHERE t.typrelid <> 0 AND m.attrelid = t.typrelid AND m.attnum > 0 AND NOT m.attisdropped";

/// Returns an expression that is true if type `oid` or one of its component types has no binary
/// format. PostgreSQL sends a column as text if its own type has none. A type that only contains
/// such a type does have a send function, but that function fails.
pub(in crate::postgres) fn lacks_binary(oid: &str) -> String {
    contains_type(oid, "t.typsend = 0")
}

/// Returns an expression that is true if values of type `oid` must be sent to another database as
/// text. Binary arrays and composites embed the OIDs of their component types and reject other
/// OIDs. Values of `regclass` and related types are themselves OIDs. An empty `tsquery`, `int2vector`
/// or `oidvector` cannot be received in binary format.
pub(in crate::postgres) fn is_bound_to_database(oid: &str) -> String {
    let holds_users_type = format!(
        "t.typsend = 0 OR t.oid < {FIRST_NORMAL} \
         AND (t.typname LIKE 'reg%' OR t.typname IN ('tsquery', 'int2vector', 'oidvector')) \
         OR t.typelem >= {FIRST_NORMAL} \
         AND t.typsend = 'pg_catalog.array_send'::pg_catalog.regproc \
         OR EXISTS (SELECT FROM pg_catalog.pg_attribute m WHERE t.typrelid <> 0 \
         AND m.attrelid = t.typrelid AND m.attnum > 0 AND m.atttypid >= {FIRST_NORMAL})"
    );
    contains_type(oid, &holds_users_type)
}

/// Returns a query for the `name` of each stored column whose type is or contains `regclass` or a
/// similar type. `tables` is a query for OIDs.
pub(in crate::postgres) fn oid_columns_sql(tables: &str) -> String {
    format!(
        "WITH RECURSIVE stored AS (SELECT attrelid, attname, atttypid FROM pg_attribute \
          WHERE attrelid IN ({tables}) AND attnum > 0 AND NOT attisdropped AND attgenerated = ''), \
         parts (whole, part) AS (SELECT atttypid, atttypid FROM stored \
          UNION SELECT whole, x.oid FROM parts JOIN pg_type t ON t.oid = part, LATERAL ({PARTS}) x (oid)) \
         SELECT format('%s.%I', attrelid::regclass, attname) AS name FROM stored WHERE atttypid IN (\
          SELECT whole FROM parts JOIN pg_type ON oid = part WHERE oid < {FIRST_NORMAL} AND typname ~ '^reg') \
         ORDER BY 1"
    )
}

/// Returns an expression for the number of attributes that were dropped from the composite types in type `oid`.
pub(in crate::postgres) fn dropped_attribute_count(oid: &str) -> String {
    let types = component_types(oid);
    format!(
        "(SELECT count(*) FROM {types} JOIN pg_catalog.pg_attribute m ON m.attrelid = t.typrelid AND m.attisdropped)"
    )
}

fn contains_type(oid: &str, condition: &str) -> String {
    format!(
        "EXISTS (SELECT FROM {} WHERE {condition})",
        component_types(oid)
    )
}

/// Returns a `FROM` item in which `t` is the `pg_type` row of type `oid` and of each of its components.
fn component_types(oid: &str) -> String {
    format!(
        "(WITH RECURSIVE part (oid) AS (SELECT {oid} UNION SELECT x.oid FROM part p \
         JOIN pg_catalog.pg_type t ON t.oid = p.oid CROSS JOIN LATERAL ({PARTS}) x (oid)) \
         TABLE part) part JOIN pg_catalog.pg_type t ON t.oid = part.oid"
    )
}

/// Returns `table.column type` for every published column that cannot be sent in binary format.
pub async fn columns_without_binary(
    connection: &mut Connection,
    publication: &str,
) -> Result<Vec<String>, PgError> {
    let sql = format!(
        "SELECT format('%I.%I.%I %s', n.nspname, c.relname, a.attname, \
         format_type(a.atttypid, a.atttypmod)) \
         FROM pg_get_publication_tables($1) p \
         JOIN pg_class c ON c.oid = p.relid \
         JOIN pg_namespace n ON n.oid = c.relnamespace \
         JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
         JOIN pg_type y ON y.oid = a.atttypid \
         WHERE y.typsend <> 0 AND {} ORDER BY 1",
        lacks_binary("a.atttypid")
    );
    connection.query_column(&sql, &[&publication]).await
}

/// Queries the database's encoding and types, and builds a transcoder from `form` to the standard
/// form. Returns `None` if no conversion is needed. The session may be a walsender.
pub(in crate::postgres) async fn transcoder(
    wire: &mut Wire,
    form: RequestedFormat,
) -> Result<Option<Transcoder>, PgError> {
    let charset = if form.is_converted {
        Charset::NONE
    } else {
        let encoding: String = only(wire.query("SHOW server_encoding").await?)?.value()?;
        Charset::of(&encoding)
    };
    if form.is_binary && !charset.has_table() {
        return Ok(None);
    }
    let types = wire.query(LAYOUTS).await?;
    let shape = |row: &Row| {
        let TypeLayout {
            oid,
            kind,
            send,
            base_type,
        } = layout(row)?;
        Ok((oid, Shape::of(&kind, &send, base_type)))
    };
    let shapes: Shapes = types.iter().map(shape).collect::<Result<_, PgError>>()?;
    Ok(Some(Transcoder::new(charset, shapes)))
}

impl Connection {
    /// Returns a transcoder from `form` to the standard form, or `None` if no conversion is needed.
    pub async fn transcoder(
        &mut self,
        form: RequestedFormat,
    ) -> Result<Option<Transcoder>, PgError> {
        transcoder(&mut self.wire, form).await
    }
}

const LAYOUTS: &str = "SELECT t.oid, t.typtype, f.proname, \
     coalesce(nullif(t.typbasetype, 0), r.rngsubtype, m.rngsubtype) AS base_type \
     FROM pg_catalog.pg_type t LEFT JOIN pg_catalog.pg_proc f ON f.oid = t.typsend \
     LEFT JOIN pg_catalog.pg_range r ON r.rngtypid = t.oid \
     LEFT JOIN pg_catalog.pg_range m ON m.rngmultitypid = t.oid";

/// The catalog data needed to parse a type's binary format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TypeLayout {
    pub oid: u32,
    /// `pg_type.typtype`.
    pub kind: String,
    /// Name of the type's send function; empty if it has none.
    pub send: String,
    /// A domain's base type or a range's subtype; otherwise 0.
    pub base_type: u32,
}

fn layout(row: &Row) -> Result<TypeLayout, PgError> {
    Ok(TypeLayout {
        oid: row.get("oid")?,
        kind: row.get("typtype")?,
        send: row.get::<Option<String>>("proname")?.unwrap_or_default(),
        base_type: row.get::<Option<u32>>("base_type")?.unwrap_or_default(),
    })
}

/// Returns every type that is not built in.
pub async fn user_types(connection: &mut Connection) -> Result<Vec<TypeLayout>, PgError> {
    let sql = format!("{LAYOUTS} WHERE t.oid >= {FIRST_NORMAL}");
    let rows = connection.query(&sql, &[]).await?;
    rows.iter().map(layout).collect()
}

/// The OID alias types.
const OID_ALIAS_TYPES: &[(u32, &str)] = &[
    (24, "regproc"),
    (2202, "regprocedure"),
    (2203, "regoper"),
    (2204, "regoperator"),
    (2205, "regclass"),
    (2206, "regtype"),
    (3734, "regconfig"),
    (3769, "regdictionary"),
    (4089, "regnamespace"),
    (4096, "regrole"),
    (4191, "regcollation"),
];

/// Resolves `(alias type, OID)` pairs to object names, in input order. An OID without an object is
/// returned as a number.
pub async fn object_names(
    connection: &mut Connection,
    references: &[(u32, u32)],
) -> Result<Vec<String>, PgError> {
    let casts = references.iter().map(|(type_oid, oid)| {
        let known = OID_ALIAS_TYPES.iter().find(|(known, _)| known == type_oid);
        let name = known.map_or("oid", |(_, name)| name);
        format!("{oid}::pg_catalog.oid::pg_catalog.{name}::pg_catalog.text")
    });
    let casts: Vec<String> = casts.collect();
    if casts.is_empty() {
        return Ok(Vec::new());
    }
    // Use the default search path, so that names are printed as an application sees them. Under
    // that path, every name in this query must be schema-qualified.
    let sql = format!(
        "SET LOCAL search_path = \"$user\", public; SELECT pg_catalog.unnest(ARRAY[{}])",
        casts.join(", ")
    );
    let rows = connection.simple_query(&sql).await?;
    rows.iter().map(Row::value).collect()
}
