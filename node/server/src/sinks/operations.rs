//! The commands for an existing sink: change, pause, resume and resync.

use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    cluster::{DumpAction, OptionChanges, Options},
    codes,
    dump::TableName,
    lsn::Lsn,
    sink::{
        allow::parse_destination,
        error::SinkError,
        former_rules::FormerRules,
        progress::PROGRESS_KIND,
        request::Request,
        rules::Rules,
        settings::{OPTION_NAMES, SINK_KIND, Settings},
    },
};
use pgcapture_proto::admin::v1::{ChangeSinkRequest, ResyncSinkRequest};
use pgcapture_sinks::{definition::kind_of, runner};

use super::{
    catalog, checks,
    hosted::Sinks,
    resync,
    spec::{self, PAUSED, RESTARTS, StoredSink, Unfinished},
};
use crate::sources::SourceError;

impl Sinks {
    /// Returns a sink that is neither half added nor half removed.
    fn existing(&self, name: &str) -> Result<StoredSink, SourceError> {
        let stored = StoredSink::get(&self.services.state(), name)?;
        match stored.unfinished() {
            Some(command @ (Unfinished::Add | Unfinished::Remove)) => Err(command.to_error(name)),
            Some(Unfinished::Change) | None => Ok(stored),
        }
    }

    /// Checks the changed options, and restarts the sink with them unless a check fails or this is a
    /// dry run.
    pub(crate) async fn change(
        &self,
        request: ChangeSinkRequest,
    ) -> Result<Vec<Check>, SourceError> {
        let _turn = self.commands.lock(&request.name).await;
        let stored = self.existing(&request.name)?;
        let before = stored.user_options();
        let after = changed_options(&before, &request)?;
        let mut checked = Box::pin(checks::check(&self.services, &stored, &after)).await;
        // If the target is unchanged, its outage is only a warning, so that `retry_for` can still be changed.
        if before.get("to") == after.get("to") {
            let is_down = |check: &&mut Check| check.code == codes::sink::UNAVAILABLE.code;
            for check in checked.checks.iter_mut().filter(is_down) {
                check.severity = CheckSeverity::Warning;
            }
        }
        let has_errors = checked.has_errors();
        let Some(settings) = checked.settings.filter(|_| !has_errors) else {
            return Ok(checked.checks);
        };
        let mut changes = spec::difference(&before, &after);
        let rules = Settings::parse(&before).ok().map(|it| it.rules);
        let captured = checked.names.as_ref().map(|it| it.captured.as_slice());
        let stale = resync::stale_after(&changes, rules.as_ref(), &settings.rules, captured);
        if !stale.is_empty() {
            checked
                .checks
                .push(self.announce(&stored, &stale, &settings));
        }
        checked.checks.extend(resync::retyping_warning(&changes));
        let retain = |names| FormerRules::retain(&stored.options, &after, names);
        let removal = checked.names.as_ref().map(retain).unwrap_or_default();
        checked.checks.extend(checks::describe_removal(&removal));
        if request.dry_run {
            return Ok(checked.checks);
        }
        let names: Vec<_> = changes.keys().cloned().collect();
        let row_options = resync::row_options(&changes).join(", ");
        changes.extend(restart(&stored));
        changes.extend(removal.changes);
        if row_options.is_empty() {
            self.services.commit(SINK_KIND, &stored, changes).await?;
        } else {
            let (reason, after) = (
                format!("options changed: {row_options}"),
                self.position(&stored).await?,
            );
            let requests = resync::requests(stale, &reason, after, settings.resyncs_automatically);
            self.change_with_resync(&stored, changes, requests, &settings.rules)
                .await?;
        }
        tracing::info!(
            sink = stored.name,
            options = names.join(", "),
            "changed a sink"
        );
        Ok(checked.checks)
    }

    /// Commits the resync requests before the new options, so that a crash cannot lose the requests. The sink is
    /// stopped meanwhile, because it would otherwise resync with the old options.
    async fn change_with_resync(
        &self,
        stored: &StoredSink,
        changes: OptionChanges,
        requests: Vec<Request>,
        rules: &Rules,
    ) -> Result<(), SourceError> {
        let services = &self.services;
        let changed = async {
            services
                .commit(SINK_KIND, stored, Unfinished::Change.begin())
                .await?;
            self.wait_until_stopped(&stored.name).await?;
            let progress = spec::progress(&services.state(), &stored.name);
            let requests = progress.restart_with(requests, rules, rand::random());
            services.commit(PROGRESS_KIND, stored, requests).await?;
            services.dumps.stop(&stored.subscription()).await?;
            services.commit(SINK_KIND, stored, changes).await
        };
        let changed = changed.await;
        if changed.is_err()
            && let Err(error) = services.commit(SINK_KIND, stored, Unfinished::end()).await
        {
            tracing::warn!(sink = stored.name, %error, "cannot restart a sink after a failed change");
        }
        changed
    }

    /// Describes the resync that a change causes.
    fn announce(
        &self,
        stored: &StoredSink,
        stale: &[Option<TableName>],
        settings: &Settings,
    ) -> Check {
        let tables = match stale {
            [None] => "all tables".to_owned(),
            [Some(table)] => table.to_string(),
            _ => format!("{} tables", stale.len()),
        };
        let text = format!("the change needs a resync of {tables}");
        let warning = |text| Check::with_code(CheckSeverity::Warning, &codes::sink::STALE, text);
        let state = self.services.state();
        match resync::check_dump_source(&state, &stored.source) {
            Err(error) => warning(format!("{text}, but {error}")).next(error.next()),
            Ok(()) if spec::progress(&state, &stored.name).holds_any(stale, &settings.rules) => {
                warning(format!(
                    "{text}, which waits because a stale table needs your approval"
                ))
            }
            Ok(()) if settings.resyncs_automatically => Check {
                severity: CheckSeverity::Note,
                ..Check::passed(format!("{text}, which starts automatically"))
            },
            Ok(()) => warning(text),
        }
    }

    /// Returns the position up to which the sink has written. A resync needs a snapshot from after this position,
    /// because an older one would not replace the rows written since.
    async fn position(&self, stored: &StoredSink) -> Result<Lsn, SourceError> {
        let position = match self
            .status(&stored.name, &self.services.state())
            .and_then(|it| it.position)
        {
            Some(position) => position,
            None => {
                self.services
                    .cursor(&stored.subscription())
                    .await?
                    .unwrap_or_default()
                    .low_watermark
            }
        };
        Ok(position.lsn)
    }

    /// Stops a sink. If it ran on this node, it has stopped on return.
    pub(crate) async fn pause(&self, name: &str) -> Result<(), SourceError> {
        let _turn = self.commands.lock(name).await;
        let stored = self.existing(name)?;
        self.services
            .commit(SINK_KIND, &stored, spec::set(PAUSED, "true"))
            .await?;
        tracing::info!(sink = name, "paused a sink");
        self.wait_until_stopped(name).await
    }

    /// Starts a sink again, unless it is running without an error.
    pub(crate) async fn resume(&self, name: &str) -> Result<(), SourceError> {
        let _turn = self.commands.lock(name).await;
        let stored = self.existing(name)?;
        let status = self.status(name, &self.services.state());
        if status.is_some_and(|it| it.state == runner::State::Running) {
            return Ok(());
        }
        let mut changes = restart(&stored);
        changes.insert(PAUSED.to_owned(), None);
        self.services.commit(SINK_KIND, &stored, changes).await?;
        tracing::info!(sink = name, "resumed a sink");
        Ok(())
    }

    /// Requests, approves, dismisses or cancels a resync. The running sink starts the dump.
    pub(crate) async fn resync(&self, request: ResyncSinkRequest) -> Result<(), SourceError> {
        let choices = [
            !request.tables.is_empty(),
            request.stale_only,
            request.dismiss,
            request.cancel,
        ];
        if choices.into_iter().filter(|is_chosen| *is_chosen).count() > 1 {
            let text = "either name tables, or resync the stale tables, or dismiss them, or cancel the resync";
            return Err(SourceError::invalid(text));
        }
        let (services, name) = (&self.services, &request.name);
        let _turn = self.commands.lock(name).await;
        let stored = self.existing(name)?;
        if request.dismiss {
            let changes = spec::progress(&services.state(), name).dismiss();
            services.commit(PROGRESS_KIND, &stored, changes).await?;
            tracing::info!(sink = name, "dismissed the stale tables of a sink");
            return Ok(());
        }
        if request.cancel {
            return self.cancel_resync(&stored).await;
        }
        resync::check_dump_source(&services.state(), &stored.source)?;
        let requests = if request.stale_only {
            let stale = spec::progress(&services.state(), name)
                .requests
                .into_values();
            let waiting = stale.filter(|it| !it.is_approved);
            waiting
                .map(|it| Request {
                    is_approved: true,
                    ..it
                })
                .collect()
        } else {
            let tables = self.tables_to_resync(&stored, &request.tables).await?;
            resync::requests(
                tables,
                "an operator requested a resync",
                self.position(&stored).await?,
                true,
            )
        };
        let changes = spec::progress(&services.state(), name).add(requests, rand::random());
        services.commit(PROGRESS_KIND, &stored, changes).await?;
        tracing::info!(sink = name, "requested a resync of a sink");
        Ok(())
    }

    async fn tables_to_resync(
        &self,
        stored: &StoredSink,
        patterns: &[String],
    ) -> Result<Vec<Option<TableName>>, SourceError> {
        let rules = Settings::parse(&stored.user_options())?.rules;
        let selected =
            catalog::selected_tables(&self.services.sources, &stored.source, &rules).await?;
        if patterns.is_empty() {
            resync::matching(&stored.name, &selected, &["*.*".to_owned()])?;
            return Ok(vec![None]);
        }
        let tables = resync::matching(&stored.name, &selected, patterns)?;
        Ok(tables.into_iter().map(Some).collect())
    }

    async fn cancel_resync(&self, stored: &StoredSink) -> Result<(), SourceError> {
        let services = &self.services;
        let progress = spec::progress(&services.state(), &stored.name);
        services
            .commit(PROGRESS_KIND, stored, progress.cancel())
            .await?;
        tracing::info!(sink = stored.name, "cancelled the resync of a sink");
        let Some(dump) = progress.claim.map(|claim| claim.dump) else {
            return Ok(());
        };
        let cancelled = services.dumps.act(dump, DumpAction::Cancel).await;
        let is_open = services
            .state()
            .dumps
            .get(&dump)
            .is_some_and(|it| !it.has_ended());
        match cancelled {
            Err(error) if is_open => Err(error.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

/// Returns the changes that restart a sink, also after an interrupted change.
fn restart(stored: &StoredSink) -> OptionChanges {
    let mut changes = spec::set(RESTARTS, stored.restarts().wrapping_add(1).to_string());
    changes.extend(Unfinished::end());
    changes
}

/// Applies a request to the user's options. Unsetting an option that is not set is allowed, unless
/// its name is unknown.
fn changed_options(before: &Options, request: &ChangeSinkRequest) -> Result<Options, SinkError> {
    let kind = before
        .get("to")
        .and_then(|to| kind_of(&parse_destination(to).ok()?));
    let is_known = |name: &str| {
        let own = kind.map_or(&[][..], |kind| kind.options);
        OPTION_NAMES.contains(&name) || own.iter().any(|(known, _)| *known == name)
    };
    let mut after = before.clone();
    for name in &request.unset {
        if request.options.contains_key(name) {
            return Err(SinkError::option(name, "it is both set and unset"));
        }
        if !before.contains_key(name) && !is_known(name) {
            return Err(SinkError::option(name, "the sink has no such option"));
        }
        after.remove(name);
    }
    after.extend(request.options.clone());
    Ok(after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sinks::spec::{CREATED_AT, fixtures::options};

    #[test]
    fn only_known_or_stored_options_can_be_unset() {
        let to = ("to", "https://app.test");
        let before = options(&[to, ("of_a_later_release", "1"), ("batch_rows", "5")]);
        let change = |set: &[(&str, &str)], unset: &[&str]| {
            let request = ChangeSinkRequest {
                options: options(set).into_iter().collect(),
                unset: unset.iter().map(ToString::to_string).collect(),
                ..ChangeSinkRequest::default()
            };
            changed_options(&before, &request)
        };
        let after = change(&[("batch_rows", "6")], &["of_a_later_release", "mask"]);
        assert_eq!(after, Ok(options(&[to, ("batch_rows", "6")])));
        assert!(change(&[], &["maks"]).is_err());
        assert!(change(&[], &[CREATED_AT]).is_err());
        assert!(change(&[("batch_rows", "6")], &["batch_rows"]).is_err());
    }
}
