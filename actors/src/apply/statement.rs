//! A DDL statement of the source, and the forms in which a replica attempts it.

use pgcapture_engine::{
    apply::{
        ddl::{Context, switches_all_triggers, with_login},
        effects::{Effects, Object},
        fallback::FallbackContext,
        local_objects::Hiding,
        partial_schema::Adapted,
        stand_ins::Setup,
    },
    checkpoint::Checkpoint,
    dump::TableName,
};

/// A statement recorded by the source's event triggers.
pub(super) struct Statement<'a> {
    pub(super) at: Checkpoint,
    pub(super) tag: &'a str,
    pub(super) sql: &'a str,
    pub(super) context: &'a Context,
    /// `None` if the statement was recorded by the event triggers of an earlier release.
    pub(super) effects: Option<&'a Effects>,
    /// Objects that the source transaction has dropped so far, each as the parts of its name.
    pub(super) dropped: &'a [Vec<String>],
    /// Explicit `DROP` statements for the objects that this statement dropped.
    pub(super) drops: Option<&'a str>,
}

impl<'a> Statement<'a> {
    /// Returns the extension that a `CREATE EXTENSION` names.
    pub(super) fn new_extension(&self) -> Option<&'a Object> {
        let effects = self.effects.filter(|_| self.tag == "CREATE EXTENSION")?;
        effects.objects.iter().find(|it| it.kind == "extension")
    }

    pub(super) fn database(&self) -> &str {
        self.effects.map_or("", |it| &it.database)
    }

    pub(super) fn relations(&self) -> Vec<TableName> {
        let objects = self.effects.iter().flat_map(|it| &it.objects);
        objects.filter_map(Object::relation).collect()
    }
}

/// Parameters of one attempt to run a statement.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempt {
    pub(super) sql: String,
    pub(super) context: Context,
    /// Set if the source's roles have stand-ins on the replica.
    pub(super) setup: Option<Setup>,
    /// The author's stand-in, if the replica's role runs the statement instead. It becomes the owner of
    /// the new objects.
    pub(super) heir: Option<String>,
    /// Unqualified names that must resolve as on the source, checked before the statement; see [`Effects::shadowing`].
    pub(super) shadowing: Option<String>,
    /// The objects that the statement's definitions depend on. They must exist afterwards; see [`Effects::uses`].
    pub(super) uses: Option<serde_json::Value>,
    /// The overloads of the replica's other users that are out of reach while the statement runs.
    pub(super) hidden: Vec<Hiding>,
    /// For a statement on all triggers of a table: the facts that the source has recorded.
    pub(super) trigger_facts: Option<Vec<String>>,
    /// Whether to empty the stale tables before the statement runs.
    pub(super) empties_stale: bool,
    /// Tables to mark as stale before the statement runs.
    pub(super) marks_stale: Vec<TableName>,
    /// Whether to run the statement with `SET ROLE`, instead of in a `SECURITY DEFINER` function that
    /// locks in the role.
    pub(super) is_unrestricted: bool,
    /// A domain or enum whose ownership is given to the author only while the statement runs.
    pub(super) lent_type: Option<Object>,
}

/// Builds the first attempt to run `statement`. `schemas` are created first if the replica lacks them.
pub(super) fn first_attempt(
    statement: &Statement<'_>,
    circumstances: &FallbackContext<'_>,
    schemas: &[&str],
) -> Attempt {
    // The role named in the statement does not own the replica's objects.
    if statement.tag == "DROP OWNED" && !circumstances.has_owners {
        return drop_by_name(statement);
    }
    let (mut sql, mut context) = (statement.sql.to_owned(), statement.context.clone());
    let exact = statement.effects.and_then(|it| it.exact.as_ref());
    // `exact` is an equivalent statement with explicit object names. For a `GRANT` or `REVOKE`, only a
    // replica with the whole schema has all of those objects.
    let has_objects = matches!(statement.tag, "ALTER TABLE" | "CREATE INDEX")
        || circumstances.has_owners && circumstances.can_copy;
    if let Some(exact) = exact.filter(|_| has_objects) {
        sql.clone_from(exact);
    }
    if let Some(effects) = statement.effects {
        sql = with_login(&sql, &effects.login);
    }
    let mut setup = None;
    if !circumstances.has_owners {
        let adapted = Adapted::of(&sql, context, statement.effects, circumstances, schemas);
        Adapted {
            sql,
            context,
            setup,
        } = adapted;
    }
    if let Some(effects) = statement.effects {
        if let Some(preparations) = &effects.preparations {
            sql = format!("{preparations};\n{sql}");
        }
        sql.extend(effects.corrections.iter().map(|it| format!("\n; {it}")));
    }
    let objects = statement.effects.iter().flat_map(|it| &it.objects);
    let facts = objects.flat_map(|it| &it.facts).map(|it| it.text.clone());
    Attempt {
        trigger_facts: switches_all_triggers(&sql).then(|| facts.collect()),
        sql,
        context,
        setup,
        ..Attempt::default()
    }
}

/// Runs the explicit `DROP` statements instead of the original. They need not run as the author:
/// the event triggers generated them, and a `DROP` runs none of the author's code.
pub(super) fn drop_by_name(statement: &Statement<'_>) -> Attempt {
    Attempt {
        sql: statement.drops.unwrap_or_default().to_owned(),
        context: Context {
            search_path: "pg_catalog".to_owned(),
            ..Context::default()
        },
        ..Attempt::default()
    }
}
