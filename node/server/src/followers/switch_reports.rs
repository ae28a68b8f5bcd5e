//! The job that delivers a [`SwitchReport`] to the stream and to the logical replicas. After a source has switched
//! publications, the report lists the tables whose changes the old publication omitted.
//!
//! A crash during the delivery repeats it, which costs at most another copy of the tables.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::{
    postgres::{
        Connection, Replication, catalog::published_names, publication_switch::report_stale,
    },
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::{
    backoff::Backoff,
    cluster::{
        Command, Follower, State, SwitchReport,
        jobs::{Job, Policy},
    },
    dump::TableName,
};

use super::{Followers, spec::patterns};
use crate::{
    jobs::{JobKind, JobTable, Runner, Started, retry},
    sources::SourceError,
};

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The job kind for pending reports. Each job has the name of its source.
struct SwitchReports {
    followers: Arc<Followers>,
    running: JobTable<Running>,
}

struct Running {
    report: SwitchReport,
    _task: Task<()>,
}

impl JobKind for SwitchReports {
    type Running = Running;

    const POLICY: Policy = Policy {
        needs_lease: true,
        finishes_at_shutdown: false,
    };

    fn table(&self) -> &JobTable<Running> {
        &self.running
    }

    fn jobs<'a>(&self, state: &'a State) -> impl Iterator<Item = Job<'a>> {
        let sources = state.sources.values();
        let due = sources.filter(|it| state.due_switch_report(&it.name).is_some());
        due.map(|it| Job {
            name: &it.name,
            source: &it.name,
            is_paused: it.paused,
        })
    }

    fn is_current(&self, name: &str, running: &Running, state: &State) -> bool {
        state.due_switch_report(name).as_ref() == Some(&running.report)
    }

    async fn start(&self, name: &str, state: &State) -> Started<Running> {
        let Some(report) = state.due_switch_report(name) else {
            return Started::Done;
        };
        let (followers, source, due) =
            (Arc::clone(&self.followers), name.to_owned(), report.clone());
        let deliver = async move {
            let log = |error: SourceError| {
                let code = error.error_code().code;
                tracing::warn!(source, code, %error, "cannot report the tables that a publication has omitted; retrying");
            };
            retry(BACKOFF, || Box::pin(followers.deliver(&source, &due)), log).await;
        };
        Started::Running(Running {
            report,
            _task: spawn(TaskKind::Followers, name, deliver),
        })
    }
}

impl Followers {
    /// Delivers the reports of this node's sources until shutdown.
    #[must_use]
    pub(crate) fn serve_switch_reports(self: &Arc<Self>, runner: Runner) -> Task<()> {
        let reports = SwitchReports {
            followers: Arc::clone(self),
            running: JobTable::default(),
        };
        spawn(TaskKind::Followers, "switch reports", async move {
            runner.run(&reports).await;
        })
    }

    async fn deliver(&self, name: &str, report: &SwitchReport) -> Result<(), SourceError> {
        // Wait until the agent reads the new publication. A table that is recopied earlier could miss changes.
        self.sources.wait_for_first_status(name).await;
        let config = self.sources.connection_of(&self.sources.get(name)?)?;
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        let tables = match &report.tables {
            Some(tables) => tables.clone(),
            None => published_names(&mut connection, &report.publication).await?,
        };
        let has_reached_replicas = match report_stale(&mut connection, &report.publication, &tables)
            .await
        {
            // Do not retry a missing privilege, because the replicas would then never get the report.
            Err(error) if error.is_insufficient_privilege() => {
                tracing::warn!(source = name, code = error.code(), %error, "cannot notify consumers and sinks of omitted tables; dump or resync them");
                false
            }
            result => result?,
        };
        if !has_reached_replicas {
            for follower in self.list(name) {
                self.recopy_omitted(&follower, &tables).await?;
            }
        }
        let done = SwitchReport::change(name, None);
        self.consensus.propose(Command::ChangeSpec(done)).await?;
        Ok(())
    }

    /// Requests a recopy of those `tables` that the replica holds. If the request fails, marks the replica as
    /// unverified instead of retrying, so that it delays no other replica.
    async fn recopy_omitted(
        &self,
        follower: &Follower,
        tables: &[TableName],
    ) -> Result<(), SourceError> {
        let held = patterns(follower);
        let is_held = |table: &&TableName| {
            held.is_empty()
                || held
                    .iter()
                    .any(|it| it.matches(&table.schema, &table.table))
        };
        let tables: Vec<_> = tables.iter().filter(is_held).cloned().collect();
        if tables.is_empty() {
            return Ok(());
        }
        let Err(error) = self.request_recopies(follower, &tables).await else {
            return Ok(());
        };
        let replica = follower.name.as_str();
        tracing::warn!(replica, code = error.error_code().code, %error, "cannot request new copies of tables");
        let publication = self.sources.get(&follower.source)?.publication;
        let reason = format!(
            "the stream omitted changes until its source switched to publication {publication}"
        );
        self.sources
            .change_spec(self.state().mark_unverified(replica, &reason))
            .await
    }
}
