//! Makes publication and slot of a source, and says meanwhile whom PostgreSQL waits for.
//!
//! A slot is made only once every older transaction has ended, which may take hours. Whoever asked for the
//! source hears which ones they are; when he goes away, nothing of it is left.

use std::{convert::Infallible, time::Duration};

use pgcapture_actors::postgres::{
    self, Connection, PgError, Replication,
    catalog::{self, OpenTransaction, mark_slot_sql},
};
use pgcapture_engine::{
    cluster::{OnGap, Source},
    codes::{pulsar, source as codes},
    slot_mark::{SlotMark, Whose},
};
use pgcapture_settings::check::{Check, Verdict};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Definition, SourceError, SourcePlan, Sources, setup, shell_word::shell_word};

/// A slot is made in some milliseconds when nothing holds it up: from then on it is looked why.
const LOOK_AFTER: Duration = Duration::from_millis(500);

/// How often it is looked again.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// What a new source needs.
#[derive(Clone, Debug)]
pub(super) struct NewSource {
    pub(super) plan: SourcePlan,
    /// Whether the publication was made by an installation of pgcapture, now or before.
    pub(super) owns_publication: bool,
}

fn held_up(open: &OpenTransaction) -> Check {
    Check::found(
        Verdict::Warning,
        &codes::OPEN_TRANSACTION,
        format!("PostgreSQL makes the slot only when {open} has ended"),
    )
    .next(format!("wait for it, or end it: {}", open.end_sql()))
}

impl Sources {
    /// Returns the transactions that hold up a source that this node is adding.
    #[must_use]
    pub fn setup_waits_for(&self, source: &str) -> Vec<OpenTransaction> {
        self.slot_waits.get(source)
    }

    /// Looks and plans everything that a new source needs; changes nothing.
    pub(super) async fn plan_new(
        &self,
        definition: &Definition,
        config: &postgres::Config,
    ) -> Result<NewSource, PgError> {
        let mut plan = setup::plan(definition, config).await?;
        if let Some(topic) = definition.log.topic() {
            let owner = self.topic_owner(&definition.name);
            let look = self.logs.look_at_topic(topic, &owner).await;
            plan.judge_topic(topic, &look);
            // The source waits until it may: whoever replaces another program starts this one first.
            if look.is_ok_and(|look| look.exists)
                && let Err(error) = self.logs.may_write(topic, &owner).await
            {
                let check = Check::found(Verdict::Warning, error.explanation(), error.to_string());
                plan.checks.push(check);
            }
            if definition.on_gap == OnGap::Continue {
                // What lies between is declared to consumers.
                plan.tolerate(&pulsar::OCCUPIED);
            }
        }
        let mut connection = Connection::connect(config, Replication::Off).await?;
        let mark = self.slot_mark(&definition.slot, false).to_string();
        let comment = if plan.makes_slot {
            let open = catalog::long_transactions(&mut connection).await?;
            plan.checks.extend(open.iter().map(held_up));
            None
        } else {
            self.judge_slot(definition, &mut connection, &mut plan)
                .await?
        };
        let was_marked = comment.as_deref().and_then(SlotMark::parse).is_some();
        // A publication of somebody else keeps its own comment. The mark comes before the slot, which is
        // the last thing to be made.
        if plan.makes_publication || (was_marked && comment.as_deref() != Some(&mark)) {
            let at = plan.sql.len() - usize::from(plan.makes_slot && !plan.sql.is_empty());
            let mark = self.slot_mark(&definition.slot, false);
            plan.sql
                .insert(at, mark_slot_sql(&definition.publication, &mark));
        }
        Ok(NewSource {
            owns_publication: plan.makes_publication || was_marked,
            plan,
        })
    }

    /// A slot that is there is read on only if nobody else reads it. Returns the comment of its publication.
    async fn judge_slot(
        &self,
        definition: &Definition,
        connection: &mut Connection,
        plan: &mut SourcePlan,
    ) -> Result<Option<String>, PgError> {
        let Source {
            name,
            slot,
            publication,
            ..
        } = &definition.source;
        let mut past = catalog::slot_past(connection, slot, publication).await?;
        past.is_known_here = self.consensus.state().borrow().epochs.contains_key(name);
        let who = match past.judge(self.cluster, slot) {
            Whose::Ours => {
                plan.passed(format!(
                    "slot \"{slot}\" is ours from before and is read on"
                ));
                return Ok(past.comment);
            }
            Whose::Free => {
                plan.passed(format!("slot \"{slot}\" is there, and nobody reads it"));
                return Ok(past.comment);
            }
            Whose::Another(other) => format!("another installation of pgcapture, {other}"),
            Whose::Unknown => "somebody else".to_owned(),
        };
        let url = shell_word(&definition.url);
        let verdict = match definition.takes_slot {
            true => Verdict::Warning,
            false => Verdict::Error,
        };
        let text = format!("slot \"{slot}\" was read by {who}, who would miss what is read here");
        let next = format!(
            "give this source a slot and a publication of its own: `pgcapture source add {name} \
                 --url {url} --slot {slot}_2 --publication {publication}_2`. If nobody else reads that \
                 slot any more: `pgcapture source add {name} --url {url} --take-slot`"
        );
        let check = Check::found(verdict, &codes::SLOT_OF_ANOTHER, text).next(next);
        plan.checks.push(check);
        Ok(past.comment)
    }

    /// Runs the plan until the node stops or whoever wants it is gone, and says what it waits for.
    pub(super) async fn make(
        &self,
        definition: &Definition,
        config: &postgres::Config,
        plan: &SourcePlan,
        gone: &CancellationToken,
    ) -> Result<(), SourceError> {
        let stop = self.leaving.child_token();
        let name = definition.name.as_str();
        let given_up = async {
            gone.cancelled().await;
            stop.cancel();
            std::future::pending::<Infallible>().await
        };
        let made = tokio::select! {
            made = setup::create(definition, config, plan, &stop) => made,
            never = self.look_why(name, &definition.slot, config) => match never {},
            never = given_up => match never {},
        };
        self.slot_waits.set(name, Vec::new());
        made
    }

    /// Looks for ever what the making of a slot waits for.
    async fn look_why(&self, source: &str, slot: &str, config: &postgres::Config) -> Infallible {
        sleep(LOOK_AFTER).await;
        loop {
            let looked = async {
                let mut connection = Connection::connect(config, Replication::Off).await?;
                catalog::slot_waits_for(&mut connection, slot).await
            };
            match looked.await {
                Ok(waits_for) => self.slot_waits.set(source, waits_for),
                Err(error) => tracing::debug!(source, %error, "cannot see what a slot waits for"),
            }
            sleep(LOOK_EVERY).await;
        }
    }
}
