//! What types are made of: which have no binary form, and where texts lie in it.

use pgcapture_engine::{
    asked_form::AskedForm,
    charset::Charset,
    transcode::{Shape, Shapes, Transcoder},
};

use crate::postgres::{
    Connection, PgError,
    connection::wire::Wire,
    quote_literal,
    row::{Row, first_column, first_text, owned, parsed, text},
};

/// The types that a type is made of: base type of a domain, elements of an array, members of a composite,
/// bounds of a range. `t` is its row of `pg_type`.
pub(in crate::postgres) const PARTS: &str = "SELECT t.typbasetype WHERE t.typbasetype <> 0 \
     UNION ALL SELECT t.typelem \
     WHERE t.typelem <> 0 AND t.typsend = 'pg_catalog.array_send'::pg_catalog.regproc \
     UNION ALL SELECT r.rngsubtype FROM pg_catalog.pg_range r \
     WHERE t.oid IN (r.rngtypid, r.rngmultitypid) \
     UNION ALL SELECT m.atttypid FROM pg_catalog.pg_attribute m \
     WHERE t.typrelid <> 0 AND m.attrelid = t.typrelid AND m.attnum > 0 AND NOT m.attisdropped";

/// Returns an expression that tells whether the type `oid`, or one that it is made of, has no binary form.
/// PostgreSQL sends a column of such a type as text. But one that only holds such a type has a send
/// function, which fails.
pub(in crate::postgres) fn lacks_binary(oid: &str) -> String {
    is_made_of(oid, "t.typsend = 0")
}

/// Returns an expression that tells whether values of the type `oid` mean something only as text in another
/// database: arrays and composites name the types in them by OID, and refuse others; `regclass` and its kin are OIDs.
pub(in crate::postgres) fn is_bound_to_database(oid: &str) -> String {
    let holds_users_type = format!(
        "t.typsend = 0 OR t.oid < {FIRST_NORMAL_OID} AND t.typname LIKE 'reg%' \
         OR t.typelem >= {FIRST_NORMAL_OID} \
         AND t.typsend = 'pg_catalog.array_send'::pg_catalog.regproc \
         OR EXISTS (SELECT FROM pg_catalog.pg_attribute m WHERE t.typrelid <> 0 \
         AND m.attrelid = t.typrelid AND m.attnum > 0 AND m.atttypid >= {FIRST_NORMAL_OID})"
    );
    is_made_of(oid, &holds_users_type)
}

fn is_made_of(oid: &str, condition: &str) -> String {
    format!(
        "EXISTS (WITH RECURSIVE part (oid) AS (SELECT {oid} UNION SELECT x.oid FROM part p \
         JOIN pg_catalog.pg_type t ON t.oid = p.oid CROSS JOIN LATERAL ({PARTS}) x (oid)) \
         SELECT FROM part JOIN pg_catalog.pg_type t ON t.oid = part.oid WHERE {condition})"
    )
}

/// Returns `table.column type` for every column of the publication's tables that fails in binary form.
///
/// # Errors
///
/// A lost connection.
pub async fn columns_without_binary(
    connection: &mut Connection,
    publication: &str,
) -> Result<Vec<String>, PgError> {
    let sql = format!(
        "SELECT format('%I.%I.%I %s', n.nspname, c.relname, a.attname, \
         format_type(a.atttypid, a.atttypmod)) \
         FROM pg_get_publication_tables({}) p \
         JOIN pg_class c ON c.oid = p.relid \
         JOIN pg_namespace n ON n.oid = c.relnamespace \
         JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
         JOIN pg_type y ON y.oid = a.atttypid \
         WHERE y.typsend <> 0 AND {} ORDER BY 1",
        quote_literal(publication),
        lacks_binary("a.atttypid")
    );
    let rows = connection.query(&sql).await?;
    let names = rows.iter().filter_map(|row| text(row, 0));
    Ok(names.map(str::to_owned).collect())
}

/// Asks for the database's encoding and types, to bring values that are asked for in `form` into the usual
/// one. `None` when they are in it.
pub(in crate::postgres) async fn transcoder(
    wire: &mut Wire,
    form: AskedForm,
) -> Result<Option<Transcoder>, PgError> {
    let charset = if form.is_converted {
        Charset::NONE
    } else {
        let encoding = wire.query("SHOW server_encoding").await?;
        Charset::of(first_text(&encoding, 0).unwrap_or_default())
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
            made_of,
        } = layout(row);
        (oid, Shape::of(&kind, &send, made_of))
    };
    let shapes: Shapes = types.iter().map(shape).collect();
    Ok(Some(Transcoder::new(charset, shapes)))
}

impl Connection {
    /// Returns what brings values that are asked for in `form` into the usual one; `None` when they are in
    /// it.
    ///
    /// # Errors
    ///
    /// A lost connection.
    pub async fn transcoder(&mut self, form: AskedForm) -> Result<Option<Transcoder>, PgError> {
        transcoder(&mut self.wire, form).await
    }
}

const LAYOUTS: &str = "SELECT t.oid, t.typtype, f.proname, \
     coalesce(nullif(t.typbasetype, 0), r.rngsubtype, m.rngsubtype) \
     FROM pg_catalog.pg_type t LEFT JOIN pg_catalog.pg_proc f ON f.oid = t.typsend \
     LEFT JOIN pg_catalog.pg_range r ON r.rngtypid = t.oid \
     LEFT JOIN pg_catalog.pg_range m ON m.rngmultitypid = t.oid";

/// How the binary form of a type is to be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TypeLayout {
    /// The type.
    pub oid: u32,
    /// `pg_type.typtype`.
    pub kind: String,
    /// Name of its send function; empty when it has none.
    pub send: String,
    /// What a domain stands for, or the type of a range's bounds; else 0.
    pub made_of: u32,
}

fn layout(row: &Row) -> TypeLayout {
    TypeLayout {
        oid: parsed(row, 0).unwrap_or_default(),
        kind: owned(row, 1),
        send: owned(row, 2),
        made_of: parsed(row, 3).unwrap_or_default(),
    }
}

/// Returns every type that is not built in.
///
/// # Errors
///
/// A lost connection.
pub async fn users_types(connection: &mut Connection) -> Result<Vec<TypeLayout>, PgError> {
    let sql = format!("{LAYOUTS} WHERE t.oid >= {FIRST_NORMAL_OID}");
    Ok(connection.query(&sql).await?.iter().map(layout).collect())
}

/// From here on OIDs are those of users' objects.
const FIRST_NORMAL_OID: u32 = 16_384;

/// Types whose values are numbers of objects.
const REFERENCES: &[(u32, &str)] = &[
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

/// Returns what objects are called that values of such types name, in their order; a number where there is
/// no such object.
///
/// # Errors
///
/// A lost connection.
pub async fn object_names(
    connection: &mut Connection,
    references: &[(u32, u32)],
) -> Result<Vec<String>, PgError> {
    let casts = references.iter().map(|(type_oid, oid)| {
        let known = REFERENCES.iter().find(|(known, _)| known == type_oid);
        let name = known.map_or("oid", |(_, name)| name);
        format!("{oid}::pg_catalog.oid::pg_catalog.{name}::pg_catalog.text")
    });
    let casts: Vec<String> = casts.collect();
    if casts.is_empty() {
        return Ok(Vec::new());
    }
    // Names are printed as an application sees them. With that path, every name in the query must be qualified.
    let sql = format!(
        "SET LOCAL search_path = \"$user\", public; SELECT pg_catalog.unnest(ARRAY[{}])",
        casts.join(", ")
    );
    let rows = connection.query(&sql).await?;
    Ok(first_column(&rows))
}
