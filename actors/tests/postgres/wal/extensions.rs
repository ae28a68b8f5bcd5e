//! Values of the extensions' types that the WAL reader converts itself.

use pgcapture_harness::{Result, Server, skip};

use super::harness::Harness;

/// Writes each query's values alone and in an array, with every version of the extension that the
/// server can install.
async fn compare(extension: &str, oldest: &str, queries: &[&str]) -> Result<()> {
    let Some(setup) = Server::setup().with_extension(extension)? else {
        return Ok(());
    };
    let mut both = Harness::on(setup, "CREATE PUBLICATION p FOR ALL TABLES").await?;
    let versions = format!(
        "SELECT version FROM pg_available_extension_versions \
         WHERE name = '{extension}' AND version ~ '^[0-9.]+$' AND version >= '{oldest}'"
    );
    let versions = both.server.sql(&versions).await?;
    if versions.is_empty() {
        return skip(&format!("needs {extension} {oldest} or later"));
    }
    for version in versions.into_iter().flatten().flatten() {
        both.sql(&format!("CREATE EXTENSION {extension} VERSION '{version}'"))
            .await?;
        for query in queries {
            let rows = format!("SELECT v, ARRAY[v, NULL, v] FROM ({query}) sample (v)");
            both.sql(&format!(
                "CREATE TABLE t AS {rows} WITH NO DATA; ALTER TABLE t REPLICA IDENTITY FULL"
            ))
            .await?;
            both.settle().await?;
            both.sql(&format!("INSERT INTO t {rows}; DELETE FROM t"))
                .await?;
            let found = both.compare().await?;
            assert!(
                found.fallbacks.is_empty() && found.messages > 20,
                "{version} {query}: {found:?}"
            );
            both.sql("DROP TABLE t").await?;
        }
        both.sql(&format!("DROP EXTENSION {extension}")).await?;
        eprintln!("{extension} {version} is equal");
    }
    Ok(())
}

#[tokio::test]
async fn citext_hstore_and_ltree_are_sent_as_the_server_sends_them_on_each_major() -> Result<()> {
    let sizes = "FROM generate_series(0, 20) n";
    let items = "FROM generate_series(1, n * n) i";
    let citext = format!("SELECT repeat('Éa', n * n * n)::citext {sizes}");
    let hstore = format!(
        "SELECT hstore(ARRAY(SELECT left(md5(i::text), i - 1) {items}), \
         ARRAY(SELECT repeat('é', nullif(i % 5, 3)) {items})) {sizes}"
    );
    let ltree = format!(
        "SELECT array_to_string(ARRAY(SELECT left(md5(i::text), 1 + i % 32) {items}), '.')::ltree {sizes}"
    );
    compare("citext", "1.4", &[&citext]).await?;
    compare("hstore", "1.4", &[&hstore]).await?;
    compare("ltree", "1.2", &[&ltree]).await
}

#[tokio::test]
async fn pgvector_values_are_sent_as_the_server_sends_them() -> Result<()> {
    let [vector, half, sparse] = ["vector", "halfvec", "sparsevec"].map(|to| {
        format!(
            "SELECT ARRAY(SELECT (i % 3) * (random() - 0.5) FROM generate_series(0, n * n * n) i)::vector::{to} \
             FROM generate_series(0, 25) n"
        )
    });
    compare("vector", "0.5", &[&vector]).await?;
    compare("vector", "0.7", &[&half, &sparse]).await
}

/// Geometries in WKT. The test replaces each `?` with a dimension suffix (none, Z, M or ZM), and
/// each `_` with the matching extra coordinates.
const LINEAR: &str = "POINT? EMPTY|POINT?(1 -2_)|LINESTRING? EMPTY|LINESTRING?(0 0_,1 1_)|\
    LINESTRING?(0 0_,1 1_,2 0.1_)|POLYGON? EMPTY|POLYGON?((0 0_,9 0_,0 9_,0 0_))|\
    POLYGON?((0 0_,9 0_,0 9_,0 0_),(1 1_,2 1_,2 2_,1 2_,1 1_))|MULTIPOINT? EMPTY|MULTIPOINT?(1 2_)|\
    MULTIPOINT?(EMPTY,1 2_)|MULTILINESTRING?(EMPTY,(0 0_,1 1_))|MULTIPOLYGON?(((0 0_,9 0_,0 9_,0 0_)),EMPTY)|\
    GEOMETRYCOLLECTION? EMPTY|GEOMETRYCOLLECTION?(POINT? EMPTY,POLYGON? EMPTY)|\
    GEOMETRYCOLLECTION?(POINT?(1 2_),GEOMETRYCOLLECTION?(LINESTRING?(0 0_,1 1_)))";
const CURVED: &str = "CIRCULARSTRING? EMPTY|CIRCULARSTRING?(0 0_,1 1_,2 0_)|\
    COMPOUNDCURVE?(CIRCULARSTRING?(0 0_,1 1_,2 0_),(2 0_,3 3_))|CURVEPOLYGON? EMPTY|\
    CURVEPOLYGON?(CIRCULARSTRING?(0 0_,4 0_,0 0_),(1 0_,2 0_,2 1_,1 0_))|\
    MULTICURVE?((0 0_,1 1_),CIRCULARSTRING?(0 0_,1 1_,2 0_))|MULTISURFACE?(((0 0_,9 0_,0 9_,0 0_)))|\
    POLYHEDRALSURFACE?(((0 0_,9 0_,0 9_,0 0_)))|TRIANGLE? EMPTY|TRIANGLE?((0 0_,9 0_,0 9_,0 0_))|\
    TIN? EMPTY|TIN?(((0 0_,9 0_,0 9_,0 0_)),((0 0_,1 0_,0 1_,0 0_)))";

#[tokio::test]
async fn postgis_values_are_sent_as_the_server_sends_them() -> Result<()> {
    let shapes = |texts: &str, srids: &str, to: &str| {
        format!(
            "SELECT ST_GeomFromText(replace(replace(text, '?', letters), '_', more), srid)::{to} \
             FROM string_to_table('{texts}', '|') text, unnest(ARRAY[{srids}]) srid, \
             (VALUES ('', ''), (' Z', ' 3'), (' M', ' 4'), (' ZM', ' 3 4')) dimensions (letters, more)"
        )
    };
    let queries = [
        &shapes(&format!("{LINEAR}|{CURVED}"), "0, 4326, 900913", "geometry"),
        &shapes(LINEAR, "0, 4269", "geography"),
        "SELECT ST_Buffer('POINT(1 2)'::geometry, 1, n * n) FROM generate_series(1, 20) n",
        "SELECT postgis_addbbox(ST_MakePoint(x, y)) \
         FROM unnest('{NaN,-0,Infinity,1}'::float8[]) x, unnest('{NaN,-0,1e-300}'::float8[]) y",
    ];
    compare("postgis", "3.3", &queries).await
}
