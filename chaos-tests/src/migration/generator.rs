//! Chooses the next message: its session, its statements and how they are wrapped.
//!
//! The generator keeps no model of the schema. It reads the control database's catalog in the session that will send
//! the message, so it also sees that session's temporary and uncommitted objects.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail};
use pgcapture_harness::Session;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio_postgres::SimpleQueryMessage;

use super::{
    clients::Clients,
    script::{Message, Milestone, SESSIONS},
    template::{Bindings, Template},
};

/// The `WITH` clause that the templates' `from` lines select from.
const CATALOG: &str = include_str!("catalog.sql");

/// The application's roles; see `site.rs`.
const ROLES: [&str; 2] = ["alice", "bob"];

/// Upper bound for row ids. It is small, so that statements often hit the same rows.
const ID_MAX: u32 = 300;

/// Maximum number of templates to try for one statement.
const DRAWS_MAX: u32 = 1_000;

const KEYLESS_TABLES: &str = "SELECT format('ALTER TABLE %s REPLICA IDENTITY FULL', c.oid::regclass) \
     FROM pg_class c WHERE c.oid >= 16384 AND relkind IN ('r', 'p') AND relpersistence = 'p' \
     AND relreplident <> 'f' AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indimmediate \
       AND indisvalid AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END) \
     ORDER BY 1";

#[derive(Debug)]
pub(super) struct Generator<'a> {
    templates: &'a [Template],
    random: StdRng,
    /// Makes the names of new objects unique.
    counter: u32,
    /// Sessions with an open transaction.
    open: BTreeSet<usize>,
}

/// An expanded template.
struct Statement {
    sql: String,
    kind: String,
    is_alone: bool,
    /// The owner of the object that the statement changes, or else a random role.
    owner: String,
}

impl<'a> Generator<'a> {
    pub(super) fn new(templates: &'a [Template], seed: u64) -> Self {
        Self {
            templates,
            random: StdRng::seed_from_u64(seed),
            counter: 0,
            open: BTreeSet::new(),
        }
    }

    /// Returns a message to send before `milestone`, and the kinds of its statements.
    pub(super) async fn next(
        &mut self,
        control: &Clients,
        milestone: Milestone,
    ) -> Result<(Message, Vec<String>)> {
        let number = self.random.random_range(0..SESSIONS);
        if let Some(sql) = self.transaction_control(number) {
            return Ok((Message::new(number, sql), Vec::new()));
        }
        let session = control.session(number)?;
        let first = self
            .draw(number, session, milestone, self.open.is_empty())
            .await?;
        let Statement { sql, owner, .. } = &first;
        let mut kinds = vec![first.kind.clone()];
        let sql = match self.random.random_range(0..20) {
            _ if first.is_alone => sql.clone(),
            0 => format!("DO $do$ BEGIN EXECUTE $sql${sql}$sql$; END $do$"),
            1 => format!(
                "DO $do$ BEGIN EXECUTE $sql${sql}$sql$; RAISE division_by_zero; \
                 EXCEPTION WHEN division_by_zero THEN NULL; END $do$"
            ),
            2..=4 => format!("SET ROLE {owner}; {sql}; RESET ROLE"),
            5..=7 => {
                let second = self.draw(number, session, milestone, false).await?;
                kinds.push(second.kind);
                format!("{sql}; /* a comment; */ {}", second.sql)
            }
            _ => sql.clone(),
        };
        Ok((Message::new(number, sql), kinds))
    }

    /// Sometimes begins or ends a transaction, or uses a savepoint.
    fn transaction_control(&mut self, session: usize) -> Option<&'static str> {
        let roll = self.random.random_range(0..100);
        if !self.open.contains(&session) {
            return (roll < 8 && self.open.insert(session)).then_some("BEGIN; SAVEPOINT s");
        }
        let end = match roll {
            0..18 => "COMMIT",
            18..21 => "ROLLBACK",
            21..41 => return Some("SAVEPOINT s"),
            41..45 => return Some("ROLLBACK TO s"),
            _ => return None,
        };
        self.open.remove(&session);
        Some(end)
    }

    /// Returns the message that lets a session continue after an error, if it is in a transaction.
    pub(super) fn recovery(&self, session: usize) -> Option<Message> {
        let is_open = self.open.contains(&session);
        is_open.then(|| Message::new(session, "ROLLBACK TO s"))
    }

    pub(super) fn commit_all(&mut self) -> Vec<Message> {
        let open = std::mem::take(&mut self.open).into_iter();
        open.map(|session| Message::new(session, "COMMIT"))
            .collect()
    }

    async fn draw(
        &mut self,
        number: usize,
        session: &Session,
        milestone: Milestone,
        may_be_alone: bool,
    ) -> Result<Statement> {
        let has_company = self.open.iter().any(|other| *other != number);
        let weight = |template: &Template| {
            let is_too_late = template.is_early && milestone > Milestone::StartUpgrade;
            let is_crowded =
                template.is_alone && !may_be_alone || template.is_exclusive && has_company;
            template.weight * u32::from(!is_too_late && !is_crowded)
        };
        for _ in 0..DRAWS_MAX {
            let template = self.templates.choose_weighted(&mut self.random, weight);
            let template = template.context("choose a template")?;
            let candidates = candidates(session, template).await?;
            let Some(candidate) = candidates.choose(&mut self.random) else {
                continue;
            };
            let mut bindings = self.common_bindings();
            bindings.extend(candidate.clone());
            return Ok(Statement {
                sql: template.expand(&bindings, &mut self.random)?,
                kind: template.kind.clone(),
                is_alone: template.is_alone,
                owner: bindings.remove("owner").unwrap_or_default(),
            });
        }
        bail!("no template applies to the schema")
    }

    fn common_bindings(&mut self) -> Bindings {
        self.counter += 1;
        let mut roles = ROLES;
        roles.rotate_left(self.random.random_range(0..ROLES.len()));
        let [role, other_role] = roles;
        let bindings = [
            ("new", self.counter.to_string()),
            ("id", self.random.random_range(1..ID_MAX).to_string()),
            ("role", role.to_owned()),
            ("other_role", other_role.to_owned()),
            ("owner", role.to_owned()),
        ];
        let bindings = bindings.map(|(name, value)| (name.to_owned(), value));
        bindings.into()
    }
}

/// Returns the objects that a template can be applied to, in an order that does not depend on OIDs.
async fn candidates(session: &Session, template: &Template) -> Result<Vec<Bindings>> {
    let Some(from) = &template.candidates else {
        return Ok(vec![Bindings::new()]);
    };
    let query = format!("{CATALOG} SELECT * FROM {from}");
    let messages = session.client.simple_query(&query).await;
    let messages = messages.with_context(|| format!("select from {from}"))?;
    let rows = messages.iter().filter_map(|message| {
        let SimpleQueryMessage::Row(row) = message else {
            return None;
        };
        let columns = row.columns().iter().enumerate();
        let named = columns.filter(|(_, column)| !column.name().ends_with("oid"));
        let bindings = named
            .filter_map(|(at, column)| Some((column.name().to_owned(), row.get(at)?.to_owned())));
        Some(bindings.collect())
    });
    let mut candidates: Vec<Bindings> = rows.collect();
    candidates.sort();
    Ok(candidates)
}

/// Gives every table without a key `REPLICA IDENTITY FULL`, as an operator must before a switchover.
pub(super) async fn identify_rows(control: &Clients) -> Result<Vec<Message>> {
    let rows = control.session(0)?.sql(KEYLESS_TABLES).await?;
    let statements = rows.into_iter().flatten().flatten();
    Ok(statements.map(|sql| Message::new(0, sql)).collect())
}
