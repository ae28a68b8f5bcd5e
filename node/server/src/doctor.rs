//! The node's side of `pgcapture doctor`: gathers the facts that need its passwords or its files.
//!
//! Every address comes from the cluster state. A caller supplies only a name.

mod host;

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream};
use pgcapture_actors::postgres::doctor::inspect;
use pgcapture_config::{
    check::{Check, CheckSeverity},
    config::Config,
};
use pgcapture_engine::{
    cluster::{Replica, Source},
    codes,
    doctor::{
        checks,
        facts::{ProbeError, SourceSpec},
        finding::Finding,
        source,
    },
};
use pgcapture_proto::admin::v1::{self as api, FindingStatus};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

pub(crate) use self::host::{host_id, node_facts};
use crate::{
    replicas::Replicas,
    sources::{SourceError, Sources},
};

/// Maximum number of sources that a node checks at once, for all callers together.
const SOURCES_MAX: usize = 4;

/// Maximum number of a source's dump sources that are checked at once.
const DUMP_SOURCES_MAX: usize = 4;

const OUT_OF_TIME: &str = "the time ran out; raise --timeout";

#[derive(Debug)]
pub(crate) struct Doctor {
    sources: Arc<Sources>,
    replicas: Arc<Replicas>,
    permits: Semaphore,
    pub(crate) config: Arc<Config>,
}

impl Doctor {
    pub(crate) fn new(config: &Config, sources: &Arc<Sources>, replicas: &Arc<Replicas>) -> Self {
        Self {
            sources: Arc::clone(sources),
            replicas: Arc::clone(replicas),
            permits: Semaphore::new(SOURCES_MAX),
            config: Arc::new(config.clone()),
        }
    }

    /// Runs the checks of a source, and returns within `budget`.
    ///
    /// # Errors
    ///
    /// Fails only if the source does not exist. Every other failure is a finding.
    pub(crate) async fn check_source(
        &self,
        name: &str,
        budget: Duration,
        transaction_age: Duration,
    ) -> Result<Vec<api::Finding>, SourceError> {
        let deadline = Instant::now() + budget;
        let source = self.sources.get(name)?;
        let Ok(Ok(_permit)) = timeout_at(deadline, self.permits.acquire()).await else {
            let busy = Finding::not_run("the node is busy with other checks");
            let all = checks::in_scope(checks::Scope::Source);
            return Ok(all.map(|check| busy.clone().of(check)).collect());
        };
        let spec = self.sources.doctor_spec(&source, transaction_age);
        let (mut findings, topic, dump_sources) = tokio::join!(
            self.database(&source, &spec, deadline),
            self.topic(name, deadline),
            self.dump_sources(&source, deadline),
        );
        findings.extend(topic.into_iter().map(|it| it.of(checks::TOPIC)));
        findings.extend(
            dump_sources
                .into_iter()
                .map(|it| it.of(checks::DUMP_SOURCES)),
        );
        Ok(findings)
    }

    async fn database(
        &self,
        source: &Source,
        spec: &SourceSpec,
        deadline: Instant,
    ) -> Vec<api::Finding> {
        if !source.has_database() {
            return source::without_database();
        }
        let facts = match self.sources.connection_of(source) {
            Ok(config) => inspect(&config, spec, deadline - Instant::now()).await,
            Err(error) => Err(ProbeError {
                code: error.error_code(),
                reason: error.error_code().title,
                message: error.to_string(),
            }),
        };
        source::judge(spec, &facts)
    }

    async fn topic(&self, name: &str, deadline: Instant) -> Vec<Finding> {
        match timeout_at(deadline, self.sources.recheck_topic(name)).await {
            Ok(Some(checks)) => checks.iter().map(|it| finding("the topic", it)).collect(),
            Ok(None) => vec![Finding::not_applicable("the change log is embedded")],
            Err(_elapsed) => vec![Finding::not_run(OUT_OF_TIME)],
        }
    }

    async fn dump_sources(&self, source: &Source, deadline: Instant) -> Vec<Finding> {
        let replicas = self.replicas.list(&source.name);
        if replicas.is_empty() {
            return vec![Finding::not_applicable("the source has no dump source")];
        }
        let each = stream::iter(replicas).map(|it| self.dump_source(it, source, deadline));
        each.buffered(DUMP_SOURCES_MAX).concat().await
    }

    async fn dump_source(
        &self,
        replica: Replica,
        source: &Source,
        deadline: Instant,
    ) -> Vec<Finding> {
        let subject = format!("dump source {}", replica.name);
        let Ok(checks) = timeout_at(deadline, self.replicas.recheck(&replica, source)).await else {
            return vec![Finding::not_run(format!("{subject}: {OUT_OF_TIME}"))];
        };
        // An unusable dump source delays dumps, but does not stop capture.
        let checks = checks.into_iter().map(|check| match check.is_error() {
            true => Check {
                severity: CheckSeverity::Warning,
                ..check
            },
            false => check,
        });
        checks.map(|it| finding(&subject, &it)).collect()
    }
}

/// Converts a preflight check to a finding. The text of a problem goes into the finding's detail, because it can quote
/// another server's message.
fn finding(subject: &str, check: &Check) -> Finding {
    let code = codes::find(&check.code);
    let status = match check.severity {
        _ if code == Some(&codes::pulsar::POLICIES_UNCHECKED) => FindingStatus::NotRun,
        CheckSeverity::Ok => return Finding::passed(format!("{subject}: {}", check.text)),
        CheckSeverity::Note => FindingStatus::Note,
        CheckSeverity::Warning => FindingStatus::Warning,
        CheckSeverity::Error => FindingStatus::Error,
    };
    let finding = match code {
        Some(code) => Finding::new(status, format!("{subject}: {}", code.title)).code(code),
        None => Finding::new(status, subject),
    };
    finding.detail(&check.text).next(check.next.as_str())
}
