//! The first step of an initial copy: creates the empty tables on the replica, or takes over those of an unfinished copy.

use pgcapture_engine::{
    apply::initial_copy::TableSize, codes::initial_copy::UNUSED_OMITTED, lsn::Lsn,
};

use crate::postgres::{
    Config, Connection,
    copy::{Archive, CopyError, Plan, Programs, Snapshot, Target},
};

/// The statements that create the objects of a plan.
pub(super) struct Schema {
    pub(super) plan: Plan,
    tables_sql: String,
    /// Runs after the rows have been copied.
    pub(super) indexes_sql: String,
    /// Whether a statement runs as another role than the replica's.
    pub(super) is_guarded: bool,
}

pub(super) struct SchemaStep<'a> {
    /// Identifies the change log on the replica.
    pub(super) id: &'a str,
    pub(super) source_config: &'a Config,
    pub(super) piece_bytes: u64,
    pub(super) target: &'a mut Target,
    /// Has joined `snapshot`.
    pub(super) source: &'a mut Connection,
    pub(super) snapshot: &'a Snapshot,
    /// The snapshot's position in the change log.
    pub(super) at: Lsn,
    pub(super) timeline: u32,
}

impl SchemaStep<'_> {
    /// Returns the replica's schema, and the sizes by which its tables are cut into pieces.
    ///
    /// The replica also gets the unused objects, unless it rejects one of them. Its server may have another major version.
    pub(super) async fn run(
        &mut self,
        required: Plan,
    ) -> Result<(Schema, Vec<TableSize>), CopyError> {
        let mut plan = required.clone();
        self.target.add_unused(self.source, &mut plan).await?;
        let fallback = Some(required).filter(|it| it.needed != plan.needed);
        let schema = self.read(plan).await?;
        if let Some(sizes) = self.take_over(&schema).await? {
            return Ok((schema, sizes));
        }
        if let Some(required) = &fallback
            && self.target.has_unfinished_copy().await?
        {
            let schema = self.read(required.clone()).await?;
            if let Some(sizes) = self.take_over(&schema).await? {
                return Ok((schema, sizes));
            }
        }
        self.target.clear().await?;
        match (self.create(schema).await, fallback) {
            (Err(CopyError::Check { what, .. }), Some(required)) => {
                let schema = self.read(required).await?;
                let created = self.create(schema).await?;
                tracing::warn!(
                    replica = self.id,
                    code = UNUSED_OMITTED.code,
                    cause = what,
                    "the initial copy omits all objects that no captured table uses, because the replica has rejected one of them"
                );
                Ok(created)
            }
            (result, _) => result,
        }
    }

    async fn read(&mut self, mut plan: Plan) -> Result<Schema, CopyError> {
        let (target, source) = (&mut *self.target, &mut *self.source);
        let programs = Programs::find(source.server_version()).await?;
        target.check(source, &plan).await?;
        target.adapt(source, &mut plan).await?;
        let (config, snapshot) = (self.source_config, self.snapshot.name());
        let archive = Archive::read(programs, config, source, snapshot, &plan).await?;
        let guarded = target.guarded_entries(source, &plan).await?;
        let templates = target.column_templates(source).await?;
        let tables = archive.section("pre-data", &guarded, &templates).await?;
        let indexes = archive.section("post-data", &guarded, &templates).await?;
        let corrections = plan.corrections(source).await?;
        // Earlier pieces are reusable only with the same piece size and timeline, because a failover may undo rows.
        let (piece_bytes, timeline) = (self.piece_bytes, self.timeline);
        Ok(Schema {
            plan,
            tables_sql: format!("-- {piece_bytes} {timeline}\n{}{corrections}", tables.sql),
            indexes_sql: indexes.sql,
            is_guarded: tables.is_guarded || indexes.is_guarded,
        })
    }

    async fn take_over(&mut self, schema: &Schema) -> Result<Option<Vec<TableSize>>, CopyError> {
        let (id, plan, sql) = (self.id, &schema.plan, &schema.tables_sql);
        let unfinished = self.target.take_over(id, self.snapshot, self.at, plan, sql);
        Ok(unfinished.await?.map(|it| it.sizes))
    }

    async fn create(&mut self, schema: Schema) -> Result<(Schema, Vec<TableSize>), CopyError> {
        let (id, plan, sql) = (self.id, &schema.plan, &schema.tables_sql);
        self.target
            .create_tables(id, self.snapshot, self.at, plan, sql)
            .await?;
        let sizes = plan.tables.iter().map(|table| table.size).collect();
        Ok((schema, sizes))
    }
}
