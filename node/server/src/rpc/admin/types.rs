//! Resolves type and object OIDs by querying the source's database.

use pgcapture_actors::postgres::{Config, Connection, Replication, catalog};
use pgcapture_proto::admin::v1::{ExplainOidsResponse, Reference, TypeLayout};

use crate::sources::SourceError;

/// Maximum number of names looked up per request.
const NAMES_MAX: usize = 1_000;

/// Queries a database for its user-defined types and for the names of `references`.
pub(super) async fn explain(
    config: &Config,
    references: &[Reference],
) -> Result<ExplainOidsResponse, SourceError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let types = catalog::user_types(&mut connection).await?;
    let references = references.iter().take(NAMES_MAX);
    let references: Vec<(u32, u32)> = references.map(|it| (it.type_oid, it.oid)).collect();
    let names = catalog::object_names(&mut connection, &references).await?;
    let types = types.into_iter().map(|layout| TypeLayout {
        oid: layout.oid,
        kind: layout.kind,
        send: layout.send,
        made_of: layout.base_type,
    });
    let types = types.collect();
    Ok(ExplainOidsResponse { types, names })
}
