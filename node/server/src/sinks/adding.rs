//! Adds and removes sinks. Both commands can be repeated after they were interrupted.

use pgcapture_actors::clock;
use pgcapture_cluster::resolver::uri_of;
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    cluster::{Options, PROTOCOL_JOB_SPECS, Rejection, State},
    codes::{self, sink},
    delivery::capture_options::{self, StartAt},
    lsn::Lsn,
    sink::{
        error::SinkError,
        progress::{PROGRESS_KIND, Progress},
        settings::SINK_KIND,
    },
};
use pgcapture_proto::admin::v1::AddSinkRequest;

use super::{
    checks,
    hosted::Sinks,
    resync,
    spec::{self, CREATED_AT, StoredSink, TAKE_OVER, Unfinished},
};
use crate::sources::SourceError;

/// Maximum number of sinks in a cluster. All specs together are limited to 1 MiB, and the resync
/// requests of one sink can take 15 KiB.
const SINKS_MAX: usize = 64;

impl Sinks {
    /// Checks a sink, and adds it unless a check fails or this is a dry run. Idempotent.
    pub(crate) async fn add(&self, request: AddSinkRequest) -> Result<Vec<Check>, SourceError> {
        spec::check_sink_name(&request.name)?;
        let start = match request.start.as_str() {
            "" => StartAt::Latest,
            text => capture_options::start(text).map_err(SourceError::invalid)?,
        };
        let services = &self.services;
        services.sources.wait_for_protocol(PROTOCOL_JOB_SPECS).await;
        let _turn = self.commands.lock(&request.name).await;
        let options: Options = request.options.clone().into_iter().collect();
        let new = new_sink(&request, &options, &services.state())?;
        let cursor = services.cursor(&new.subscription()).await?;
        let state = services.state();
        let existing = StoredSink::find(&state, &new.name);
        if existing
            .as_ref()
            .map(|it| is_same(it, &new, &options))
            .transpose()?
            == Some(true)
        {
            return Ok(vec![Check::passed(
                "the sink already exists with the requested options",
            )]);
        }
        if existing.is_none() {
            check_room(&state, &new, cursor.is_some())?;
            services.sources.check_memory(|jobs| jobs.sinks += 1)?;
        }
        let mut checked = Box::pin(checks::check(services, &new, &options)).await;
        if request.dump {
            checked.require_dumpable();
            let missing = resync::check_dump_source(&state, &new.source).err();
            let missing = missing.map(|error| checks::finding(CheckSeverity::Error, &error));
            checked.checks.extend(missing);
        }
        if checked.has_errors() || request.dry_run {
            return Ok(checked.checks);
        }
        if let Some(interrupted) = existing {
            self.discard(&interrupted).await?;
        }
        self.reserve(&new).await?;
        if let Err(error) = self.complete(&new, start, request.dump).await {
            if let Err(error) = self.discard(&new).await {
                tracing::warn!(sink = new.name, %error, "cannot remove a sink that was not added completely");
            }
            return Err(error);
        }
        tracing::info!(sink = new.name, source = new.source.name, "added a sink");
        Ok(checked.checks)
    }

    /// Reserves the sink's name by committing its definition, marked as unfinished. The cluster state rejects the
    /// commit if another node has meanwhile added this name for another source.
    async fn reserve(&self, new: &StoredSink) -> Result<(), SourceError> {
        if StoredSink::find(&self.services.state(), &new.name).is_some() {
            return Err(exists(&new.name, "was added at the same time"));
        }
        self.services.clear(SINK_KIND, &new.name).await?;
        let options = spec::difference(&Options::new(), &new.options);
        self.services.commit(SINK_KIND, new, options).await
    }

    /// Creates the progress and the subscription of a reserved sink, and lets it start.
    async fn complete(
        &self,
        new: &StoredSink,
        start: StartAt,
        with_dump: bool,
    ) -> Result<(), SourceError> {
        let (services, id) = (&self.services, new.subscription());
        services.clear(PROGRESS_KIND, &new.name).await?;
        services.dumps.stop(&id).await?;
        let _held = services.own(&id).await?;
        services.gateway.seek(&id, start).await?;
        if with_dump {
            let requests = resync::requests(vec![None], "the first dump", Lsn::ZERO, true);
            let changes = Progress::default().add(requests, rand::random());
            services.commit(PROGRESS_KIND, new, changes).await?;
        }
        services.commit(SINK_KIND, new, Unfinished::end()).await
    }

    /// Removes a sink with its dumps and its subscription. The target keeps its data.
    pub(crate) async fn remove(&self, name: &str) -> Result<(), SourceError> {
        let _turn = self.commands.lock(name).await;
        self.discard(&StoredSink::get(&self.services.state(), name)?)
            .await?;
        tracing::info!(sink = name, "removed a sink");
        Ok(())
    }

    async fn discard(&self, stored: &StoredSink) -> Result<(), SourceError> {
        let (services, id) = (&self.services, stored.subscription());
        services
            .commit(SINK_KIND, stored, Unfinished::Remove.begin())
            .await?;
        self.wait_until_stopped(&stored.name).await?;
        services.dumps.stop(&id).await?;
        // Own the subscription first. Another owner could save its committed position again after the removal.
        let _held = services.own(&id).await?;
        services.gateway.remove(&id).await?;
        services.clear(PROGRESS_KIND, &stored.name).await?;
        services.clear(SINK_KIND, &stored.name).await
    }

    /// Describes what [`Self::remove_all`] will do.
    pub(crate) fn removal_plan(&self, source: &str) -> Vec<String> {
        let names = self.names_of(source).into_iter();
        names
            .map(|name| format!("remove sink {name}, and leave the data in its target"))
            .collect()
    }

    /// Removes the sinks of a source that is being removed.
    pub(crate) async fn remove_all(&self, source: &str) -> Result<(), SourceError> {
        for name in self.names_of(source) {
            self.remove(&name).await?;
        }
        Ok(())
    }

    fn names_of(&self, source: &str) -> Vec<String> {
        let state = self.services.state();
        let of_source = spec::specs(&state).filter(|(_, spec)| spec.source == source);
        of_source.map(|(name, _)| name.to_owned()).collect()
    }
}

/// Builds the definition of a new sink, marked as an unfinished `sink add`.
fn new_sink(
    request: &AddSinkRequest,
    options: &Options,
    state: &State,
) -> Result<StoredSink, SourceError> {
    let source = state.source(&request.source)?.clone();
    let (wanted, active) = (PROTOCOL_JOB_SPECS, state.protocol());
    if active < wanted {
        return Err(Rejection::Protocol { wanted, active }.into());
    }
    let mut internal = Unfinished::Add.begin();
    internal.extend(spec::set(
        CREATED_AT,
        clock::now().unix_micros().to_string(),
    ));
    if request.take_over {
        internal.extend(spec::set(TAKE_OVER, "true"));
    }
    let internal = internal
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)));
    Ok(StoredSink {
        name: request.name.clone(),
        source,
        options: options.clone().into_iter().chain(internal).collect(),
    })
}

/// Returns `true` if `existing` is the requested sink, and `false` if it is left over from an interrupted add or
/// removal and may be replaced. Fails if it has another source or other options.
fn is_same(
    existing: &StoredSink,
    new: &StoredSink,
    options: &Options,
) -> Result<bool, SourceError> {
    if existing.source.name != new.source.name {
        let why = format!("already exists for source {}", existing.source.name);
        return Err(exists(&new.name, &why));
    }
    match existing.unfinished() {
        Some(Unfinished::Add | Unfinished::Remove) => Ok(false),
        Some(Unfinished::Change) | None if existing.user_options() == *options => Ok(true),
        Some(Unfinished::Change) | None => {
            Err(exists(&new.name, "already exists with other options"))
        }
    }
}

fn exists(name: &str, why: &str) -> SourceError {
    SinkError::new(&sink::EXISTS, format!("sink {name} {why}")).into()
}

/// Fails if the cluster cannot take another sink, or a consumer has the name of its subscription.
fn check_room(state: &State, new: &StoredSink, has_consumer: bool) -> Result<(), SourceError> {
    let (text, next) = if has_consumer {
        let uri = uri_of(&new.subscription());
        (
            format!(
                "sink {} needs the consumer name {uri}, which is in use",
                new.name
            ),
            format!("choose another name, or remove the consumer: pgcapture consumer rm {uri}"),
        )
    } else if spec::specs(state).count() >= SINKS_MAX {
        (
            format!("the cluster has reached its limit of {SINKS_MAX} sinks"),
            "remove a sink, or let one sink write more tables".to_owned(),
        )
    } else {
        return Ok(());
    };
    let error_code = &codes::node::CONFLICT;
    Err(SourceError::Checks {
        error_code,
        text,
        next,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sinks::spec::{
        PAUSED,
        fixtures::{change, options, state, stored},
    };

    #[test]
    fn a_repeated_add_keeps_a_complete_sink_and_replaces_an_interrupted_one() {
        let mut state = state(&[(PAUSED, "true")]);
        let (new, other) = (stored(&state), options(&[("to", "https://other.test")]));
        assert!(is_same(&new, &new, &new.user_options()).unwrap());
        let error = is_same(&new, &new, &other).unwrap_err();
        assert_eq!(error.error_code().code, "PGC-K04");
        for command in [Unfinished::Add, Unfinished::Remove] {
            change(&mut state, SINK_KIND, command.begin());
            let mut existing = stored(&state);
            assert!(!is_same(&existing, &new, &other).unwrap());
            assert!(!is_same(&existing, &new, &new.user_options()).unwrap());
            existing.source.name = "audit".to_owned();
            assert!(is_same(&existing, &new, &other).is_err());
        }
    }
}
