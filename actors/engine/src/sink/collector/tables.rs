//! The latest schema of each table in a sink's session, and the schema changes that need a resync.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use pgcapture_proto::{admin::v1::TypeLayout, pgcapture::TableSchema};
use pgcapture_values::Types;

use super::keys::{KeyChange, KeyHistory};
use crate::{
    apply::table::FIRST_USER_OID,
    decode::relations::Operation,
    delivery::schemas::Statement,
    dump::TableName,
    sink::{
        error::SinkError,
        mapping::Mapping,
        table::{Exactness, Table},
    },
};

/// Maximum number of tables in one session. Beyond it the session restarts, and forgets the tables
/// that were dropped.
const TABLES_MAX: usize = 100_000;

#[derive(Debug, Default)]
pub(super) struct Tables {
    /// The source's incarnation, to which all OIDs below belong.
    pub(super) incarnation: u16,
    /// By schema name, then by table name, so that a lookup allocates nothing.
    entries: BTreeMap<String, BTreeMap<String, Entry>>,
    names: HashMap<u32, TableName>,
    /// The OIDs of the tables whose first statement in this session may have dropped their key.
    unknown_keys: BTreeSet<u32>,
    count: usize,
    layouts: BTreeMap<u32, TypeLayout>,
    /// The types in `layouts` that neither the catalog nor a schema has described.
    opaque: BTreeSet<u32>,
    types: Arc<Types>,
}

#[derive(Debug)]
struct Entry {
    schema: TableSchema,
    key: KeyHistory,
    /// Whether only deletes have used this schema so far. It may then list catalog columns that were
    /// added after those deletes.
    is_unconfirmed: bool,
    /// Built for the first row that the sink writes, so that skipped rows cannot violate a rule.
    mapping: Option<Arc<Mapping>>,
}

/// The kind of message that brings a schema or needs a mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Carrier {
    Statement,
    Delete,
    Other,
}

impl Carrier {
    pub(super) const fn of_row(operation: Operation) -> Self {
        match operation {
            Operation::Delete => Self::Delete,
            Operation::Insert | Operation::Update => Self::Other,
        }
    }
}

/// How a schema differs from the previous one with its name or OID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Difference {
    None,
    /// The session has not seen the name or the OID.
    New,
    Renamed,
    Replaced,
    /// An enum label has disappeared.
    Relabelled,
    /// The key has other columns, or they have other names or another order.
    Rekeyed,
    /// Some rows may have other key values in the target, even if the key has the same columns.
    KeyValues,
    /// A statement has set the key, and the session has not seen the previous one.
    MaybeRekeyed,
    /// Another column has taken the name of a column in a filter.
    Refiltered,
    Other,
}

impl Tables {
    pub(super) fn of(incarnation: u16) -> Self {
        Self {
            incarnation,
            ..Self::default()
        }
    }

    pub(super) const fn is_full(&self) -> bool {
        self.count > TABLES_MAX
    }

    /// Returns whether a schema has a user-defined type whose layout is unknown.
    pub(super) fn lacks_types(&self, schema: &TableSchema) -> bool {
        let is_unknown = |oid: u32| oid >= FIRST_USER_OID && !self.layouts.contains_key(&oid);
        schema
            .columns
            .iter()
            .any(|column| is_unknown(column.type_oid))
    }

    /// Returns whether a table that still exists had a column whose type nothing describes, as after a switchover to a
    /// database with other OIDs. Such values cannot be converted to text.
    pub(super) fn has_lost_type(&self, schema: &TableSchema) -> bool {
        let mut undescribed = schema.columns.iter().filter(|it| it.base_type_oid == 0);
        schema.oid != 0 && undescribed.any(|it| self.opaque.contains(&it.type_oid))
    }

    /// Adds the layouts of the source's catalog. Layouts of dropped types are kept, because older
    /// rows can still have these types.
    pub(super) fn add_types(&mut self, layouts: Vec<TypeLayout>) {
        // Every table has a row type, so a workload of temporary tables would add up without a limit.
        if self.layouts.len() > layouts.len() + TABLES_MAX {
            self.layouts.clear();
            self.opaque.clear();
        }
        for layout in &layouts {
            self.opaque.remove(&layout.oid);
        }
        self.layouts
            .extend(layouts.into_iter().map(|it| (it.oid, it)));
        self.rebuild_types();
    }

    fn rebuild_types(&mut self) {
        let mut types = Types::default();
        types.add_layouts(self.layouts.values().cloned());
        self.types = Arc::new(types);
        self.forget_mappings();
    }

    pub(super) fn forget_mappings(&mut self) {
        let entries = self.entries.values_mut().flat_map(BTreeMap::values_mut);
        entries.for_each(|entry| entry.mapping = None);
    }

    /// Describes the enums and domains that the catalog no longer has, from a schema that uses them.
    fn derive_types(&mut self, schema: &TableSchema) {
        let count = self.layouts.len();
        for column in &schema.columns {
            let (declared, base) = (column.type_oid, column.base_type_oid);
            let is_domain = base != 0 && base != declared && !column.array;
            let enumeration = (!column.enum_labels.is_empty()).then_some((base, "e"));
            let own = (declared, if is_domain { "d" } else { "b" });
            if base == 0 && declared >= FIRST_USER_OID && !self.layouts.contains_key(&declared) {
                self.opaque.insert(declared);
            }
            for (oid, kind) in enumeration.into_iter().chain([own]) {
                if oid >= FIRST_USER_OID {
                    self.layouts.entry(oid).or_insert_with(|| TypeLayout {
                        oid,
                        kind: kind.to_owned(),
                        made_of: base,
                        ..TypeLayout::default()
                    });
                }
            }
        }
        if self.layouts.len() > count {
            self.rebuild_types();
        }
    }

    /// Returns the name that a table last had in this session.
    pub(super) fn name_of(&self, oid: u32) -> Option<&TableName> {
        self.names.get(&oid)
    }

    fn entry(&self, name: &TableName) -> Option<&Entry> {
        self.entries.get(&name.schema)?.get(&name.table)
    }

    pub(super) fn schema(&self, name: &TableName) -> Option<&TableSchema> {
        self.entry(name).map(|entry| &entry.schema)
    }

    /// Records a schema.
    pub(super) fn set(&mut self, schema: &TableSchema, carrier: Carrier) -> Difference {
        self.derive_types(schema);
        let name = TableName {
            schema: schema.schema.clone(),
            table: schema.table.clone(),
        };
        let former = (schema.oid != 0).then(|| self.names.insert(schema.oid, name.clone()));
        let former = former.flatten().filter(|former| *former != name);
        let before = self.entry(former.as_ref().unwrap_or(&name));
        let mut difference = match before {
            _ if former.is_some() => Difference::Renamed,
            None => Difference::New,
            // A statement that restores a dropped key counts even if a row has already brought the same schema.
            Some(it) if it.schema == *schema && !it.key.is_dropped() => return Difference::None,
            Some(it) => difference(&it.schema, schema),
        };
        let (key, change) = match before.filter(|_| difference != Difference::Replaced) {
            Some(it) => it
                .key
                .next(&it.schema, schema, carrier == Carrier::Statement),
            None => (KeyHistory::of(schema), None),
        };
        match change.filter(|_| difference == Difference::Other) {
            Some(KeyChange::Columns) => difference = Difference::Rekeyed,
            Some(KeyChange::Values) => difference = Difference::KeyValues,
            None => {}
        }
        let entry = Entry {
            schema: schema.clone(),
            key,
            is_unconfirmed: carrier == Carrier::Delete,
            mapping: None,
        };
        let tables = self.entries.entry(name.schema).or_default();
        let is_new = tables.insert(name.table, entry).is_none();
        self.count += usize::from(is_new || difference == Difference::Replaced);
        difference
    }

    /// Returns whether a statement may have replaced a key that the table had before this session.
    /// `difference` is the result of [`Self::set`] for the statement's `schema`.
    pub(super) fn replaces_unknown_key(
        &mut self,
        statement: &Statement,
        schema: &TableSchema,
        difference: Difference,
    ) -> bool {
        let mut key = schema.columns.iter().filter(|it| it.key_position > 0);
        let has_key = key.clone().next().is_some();
        if difference != Difference::New || *statement == Statement::Create {
            has_key && self.unknown_keys.remove(&schema.oid)
        } else if !has_key {
            self.unknown_keys.insert(schema.oid);
            false
        } else if let Statement::RenameColumn { to, .. } = statement {
            key.any(|it| it.name == *to)
        } else {
            *statement == Statement::SetKey
        }
    }

    /// Returns the mapping of a table, or `None` if the session has sent no schema for it. The flag
    /// is set if the mapping is new. The arguments of `build` are the first two of [`Mapping::new`].
    pub(super) fn mapping(
        &mut self,
        (schema, table): (&str, &str),
        carrier: Carrier,
        build: impl FnOnce(Table, bool) -> Result<Mapping, SinkError>,
    ) -> Result<Option<(Arc<Mapping>, bool)>, SinkError> {
        let Some(entry) = self
            .entries
            .get_mut(schema)
            .and_then(|it| it.get_mut(table))
        else {
            return Ok(None);
        };
        if carrier != Carrier::Statement {
            entry.key.note_row();
        }
        if entry.is_unconfirmed && carrier != Carrier::Delete {
            (entry.is_unconfirmed, entry.mapping) = (false, None);
        }
        if let Some(mapping) = &entry.mapping {
            return Ok(Some((Arc::clone(mapping), false)));
        }
        let mut source = Table::new(&entry.schema, Arc::clone(&self.types));
        source.incarnation = self.incarnation;
        if entry.is_unconfirmed && source.exactness == Exactness::Columns {
            source.exactness = Exactness::Key;
        }
        let mapping = Arc::new(build(source, !entry.schema.partial)?);
        entry.mapping = Some(Arc::clone(&mapping));
        Ok(Some((mapping, true)))
    }
}

fn difference(previous: &TableSchema, schema: &TableSchema) -> Difference {
    if previous.oid != schema.oid && previous.oid != 0 && schema.oid != 0 {
        return Difference::Replaced;
    }
    let lost_label = previous.columns.iter().any(|before| {
        let mut columns = schema.columns.iter();
        let after = columns.find(|it| it.number == before.number && it.type_oid == before.type_oid);
        let after = after.filter(|column| column.number != 0);
        after.is_some_and(|it| {
            before
                .enum_labels
                .iter()
                .any(|label| !it.enum_labels.contains(label))
        })
    });
    match lost_label {
        true => Difference::Relabelled,
        false => Difference::Other,
    }
}
