//! Reads and changes the storage tables and views of a database.

use std::collections::{BTreeMap, HashMap};

use pgcapture_engine::{codes::sink, dump::TableName, sink::error::SinkError};

use super::{
    client::Client,
    layout::{
        FORMAT, Layout, OWN_PREFIX, SNAPSHOT_PREFIX, fits_file_name, storage_name, view_name,
    },
    position, sql,
};

/// The comment of each table and view in a database, by name.
pub(super) type Comments = HashMap<String, String>;

pub(super) struct Catalog {
    client: Client,
    database: String,
    /// By the name of the view.
    layouts: HashMap<String, Layout>,
    /// The IDs of storage tables that a newer storage table has replaced.
    replaced: Vec<u32>,
    last_id: u32,
    last_revision: u32,
}

fn not_ours(database: &str, name: &str) -> SinkError {
    let message = format!(
        "{} exists in ClickHouse, and this release of pgcapture did not create it; rename or drop \
         it, or use another database",
        sql::qualified(database, name)
    );
    SinkError::new(&sink::INCOMPATIBLE, message)
}

/// Returns the ID of the storage table of a view of the sink.
fn storage_of_view(comment: &str) -> Option<u32> {
    comment
        .strip_prefix(sql::VIEW_COMMENT)?
        .split(' ')
        .next()?
        .parse()
        .ok()
}

/// Returns `None` if the database does not exist.
pub(super) async fn comments(
    client: &Client,
    database: &str,
) -> Result<Option<Comments>, SinkError> {
    let name = sql::literal(database);
    let query = format!("SELECT 1 FROM system.databases WHERE name = {name}");
    if client.select::<[u8; 1]>(&query).await?.is_empty() {
        return Ok(None);
    }
    let query = format!("SELECT name, comment FROM system.tables WHERE database = {name}");
    let comments: Comments = client.select(&query).await?.into_iter().collect();
    match comments.get(position::TABLE) {
        Some(comment) if comment != position::COMMENT => Err(not_ours(database, position::TABLE)),
        Some(_) | None => Ok(Some(comments)),
    }
}

/// Drops those of the tables `names` that are snapshots of a verification.
pub(super) async fn drop_snapshots(
    client: &Client,
    database: &str,
    names: impl IntoIterator<Item = &String>,
) -> Result<(), SinkError> {
    let names = names.into_iter();
    let snapshots: Vec<_> = names.filter(|it| it.starts_with(SNAPSHOT_PREFIX)).collect();
    for name in snapshots {
        client.execute(sql::drop_table(database, name)).await?;
    }
    Ok(())
}

impl Catalog {
    pub(super) fn new(
        client: Client,
        database: &str,
        comments: &Comments,
    ) -> Result<Self, SinkError> {
        let mut catalog = Self {
            client,
            database: database.to_owned(),
            layouts: HashMap::new(),
            replaced: Vec::new(),
            // A view can remain after a user has dropped its storage table.
            last_id: comments
                .values()
                .filter_map(|it| storage_of_view(it))
                .max()
                .unwrap_or(0),
            last_revision: 0,
        };
        let is_storage = |name: &str| {
            name.starts_with(OWN_PREFIX)
                && name != position::TABLE
                && !name.starts_with(SNAPSHOT_PREFIX)
        };
        let mut layouts = Vec::new();
        for (name, comment) in comments.iter().filter(|(name, _)| is_storage(name)) {
            let layout = serde_json::from_str::<Layout>(comment).ok();
            let layout = layout.filter(|it| it.format <= FORMAT && storage_name(it.id) == *name);
            layouts.push(layout.ok_or_else(|| not_ours(database, name))?);
        }
        layouts.sort_by_key(|layout| layout.revision);
        layouts
            .into_iter()
            .for_each(|layout| catalog.record(layout));
        Ok(catalog)
    }

    fn record(&mut self, layout: Layout) {
        self.last_id = self.last_id.max(layout.id);
        self.last_revision = layout.revision;
        let id = layout.id;
        let replaced = self.layouts.insert(view_name(&layout.name), layout);
        self.replaced
            .extend(replaced.map(|it| it.id).filter(|it| *it != id));
    }

    pub(super) fn layouts(&self) -> Vec<&Layout> {
        self.layouts.values().collect()
    }

    pub(super) fn get(&self, name: &TableName) -> Option<&Layout> {
        self.layouts
            .get(&view_name(name))
            .filter(|layout| layout.name == *name)
    }

    /// Completes the change that a crash has interrupted.
    pub(super) async fn recover(&mut self, comments: &Comments) -> Result<(), SinkError> {
        let is_ours = |comment: &String| storage_of_view(comment).is_some();
        for (view, layout) in &self.layouts {
            let wanted = sql::view_comment(layout);
            if comments
                .get(view)
                .is_none_or(|it| is_ours(it) && *it != wanted)
            {
                self.client
                    .execute(sql::view(&self.database, layout))
                    .await?;
            }
        }
        for (view, comment) in comments {
            let is_renamed = |id| self.layouts.values().any(|layout| layout.id == id);
            if !self.layouts.contains_key(view) && storage_of_view(comment).is_some_and(is_renamed)
            {
                self.drop_view(view).await?;
            }
        }
        self.drop_replaced().await
    }

    /// Checks that a table's view name is valid and not taken. `comment` is the comment of the existing
    /// object with that name.
    pub(super) fn check_name(
        &self,
        name: &TableName,
        comment: Option<&String>,
    ) -> Result<(), SinkError> {
        let view = view_name(name);
        let problem = match self.layouts.get(&view) {
            Some(other) if other.name != *name => format!(
                "{} has that name. If that table no longer exists, drop the view and its storage table {} in ClickHouse, \
                 and resume the sink. Otherwise",
                other.name,
                storage_name(other.id)
            ),
            _ if !fits_file_name(&self.database, &view) => {
                "that name is too long for ClickHouse;".to_owned()
            }
            _ if view.starts_with(OWN_PREFIX) => "that name is reserved;".to_owned(),
            _ if comment.is_some_and(|it| storage_of_view(it).is_none()) => {
                return Err(not_ours(&self.database, &view));
            }
            _ => return Ok(()),
        };
        let message = format!(
            "{name} cannot be the ClickHouse view \"{view}\": {problem} exclude or rename the table"
        );
        Err(SinkError::new(&sink::INCOMPATIBLE, message))
    }

    /// Checks on the server that a table can have its view. Returns whether the view exists.
    pub(super) async fn check_view(&self, name: &TableName) -> Result<bool, SinkError> {
        let (database, view) = (sql::literal(&self.database), sql::literal(&view_name(name)));
        let query = format!(
            "SELECT comment FROM system.tables WHERE database = {database} AND name = {view}"
        );
        let comment = self
            .client
            .select::<[String; 1]>(&query)
            .await?
            .into_iter()
            .flatten()
            .next();
        self.check_name(name, comment.as_ref())?;
        Ok(comment.is_some())
    }

    /// Stores a layout, which creates a storage table if its ID is 0. `defaults` has the values of
    /// added slots in existing rows. After an error, the catalog must be read again.
    pub(super) async fn store(
        &mut self,
        mut layout: Layout,
        defaults: &BTreeMap<u32, String>,
    ) -> Result<(), SinkError> {
        let before = self.layouts.values().find(|it| it.id == layout.id).cloned();
        if before.as_ref() == Some(&layout) {
            return Ok(());
        }
        self.check_view(&layout.name).await?;
        layout.revision = self.last_revision + 1;
        if before.is_none() {
            layout.id = self.last_id + 1;
        }
        let comment = serde_json::to_string(&layout);
        let comment =
            comment.map_err(|error| SinkError::new(&sink::INCOMPATIBLE, error.to_string()))?;
        let statement = match &before {
            Some(before) => sql::alter(&self.database, (before, &layout), defaults, &comment),
            None => sql::create(&self.database, &layout, &comment),
        };
        self.client.execute(statement).await.map_err(|error| {
            // Retry if a delayed statement has changed the table. Match the text: the code is only BAD_ARGUMENTS.
            match error.message.contains("Cannot find constraint") {
                true => SinkError::new(&sink::UNAVAILABLE, error.message),
                false => error,
            }
        })?;
        self.client
            .execute(sql::view(&self.database, &layout))
            .await?;
        if let Some(before) = before.filter(|it| view_name(&it.name) != view_name(&layout.name)) {
            self.remove_view(&before.name).await?;
        }
        self.record(layout);
        self.drop_replaced().await
    }

    async fn remove_view(&mut self, name: &TableName) -> Result<(), SinkError> {
        match self.check_view(name).await {
            Ok(_) => self.drop_view(&view_name(name)).await?,
            // A user has replaced the view, so it is not the sink's to drop.
            Err(error) if error.code.code == sink::INCOMPATIBLE.code => {}
            Err(error) => return Err(error),
        }
        self.layouts.remove(&view_name(name));
        Ok(())
    }

    async fn drop_view(&self, view: &str) -> Result<(), SinkError> {
        let view = sql::qualified(&self.database, view);
        self.client
            .execute(format!("DROP VIEW IF EXISTS {view}"))
            .await
    }

    async fn drop_replaced(&mut self) -> Result<(), SinkError> {
        for id in std::mem::take(&mut self.replaced) {
            self.client
                .execute(sql::drop_table(&self.database, &storage_name(id)))
                .await?;
        }
        Ok(())
    }
}
