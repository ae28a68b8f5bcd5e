//! Validates, commits and applies the options of a source. The options are defined in
//! [`pgcapture_config::source_options`].

use pgcapture_actors::agent::{AgentLimits, Diagnostic};
use pgcapture_config::source_options::{SourceOption, apply_options, check_option};
use pgcapture_engine::{
    cluster::{
        Command, OptionChanges, Options, READER_OPTION, Rejection, SOURCE_KIND, SpecChange, SpecId,
    },
    codes,
};

use super::{Definition, SourceError, Sources, error::diagnostic};

/// The validated commands that change the options of a source.
#[derive(Debug, Default)]
pub(super) struct OptionUpdate {
    commands: Vec<Command>,
    /// One line per option that changes.
    pub(super) lines: Vec<String>,
}

impl OptionUpdate {
    /// Ignores the `changes` that are already in effect.
    fn new(source: &str, current: &Options, changes: &OptionChanges) -> Result<Self, SourceError> {
        let mut update = Self::default();
        let mut options = OptionChanges::new();
        for (name, value) in changes {
            match value {
                Some(value) => check_option(name, value).map_err(SourceError::invalid)?,
                // Allow unsetting any stored option, even an unknown one from a newer release.
                None if current.contains_key(name) => {}
                None => drop(SourceOption::find(name).map_err(SourceError::invalid)?),
            }
            if current.get(name) == value.as_ref() {
                continue;
            }
            let displayed = value.as_deref().unwrap_or("unset");
            update.lines.push(format!("{name}: {displayed}"));
            match value {
                // Use `SetReader`, which also works while some nodes run the previous release.
                Some(mode) if name == READER_OPTION => update.commands.push(Command::SetReader {
                    name: source.to_owned(),
                    reader: mode.parse().map_err(SourceError::invalid)?,
                }),
                _ => drop(options.insert(name.clone(), value.clone())),
            }
        }
        if !options.is_empty() {
            update.commands.push(Command::ChangeSpec(SpecChange {
                id: SpecId::new(SOURCE_KIND, source),
                source: source.to_owned(),
                options,
            }));
        }
        Ok(update)
    }
}

impl Sources {
    /// Validates option changes, and checks that the cluster's protocol version can store them.
    /// Changes nothing.
    pub(super) async fn plan_options(
        &self,
        source: &str,
        changes: &OptionChanges,
    ) -> Result<OptionUpdate, SourceError> {
        let current = self.consensus.state().borrow().source_options(source);
        let update = OptionUpdate::new(source, &current, changes)?;
        let wanted = update.commands.iter().map(Command::min_protocol).max();
        if let Some(wanted) = wanted {
            self.wait_for_protocol(wanted).await;
            let active = self.consensus.state().borrow().protocol();
            if active < wanted {
                return Err(Rejection::Protocol { wanted, active }.into());
            }
        }
        Ok(update)
    }

    /// Like [`Self::plan_options`], for a source that does not exist yet.
    pub(super) async fn plan_new_options(
        &self,
        definition: &Definition,
    ) -> Result<OptionUpdate, SourceError> {
        let changes = definition.option_changes();
        self.plan_options(&definition.name, &changes).await
    }

    pub(super) async fn commit_options(&self, update: OptionUpdate) -> Result<(), SourceError> {
        for command in update.commands {
            self.consensus.propose(command).await?;
        }
        Ok(())
    }

    /// Returns the settings of an agent. Fails for an option that only a newer release supports.
    pub(super) fn agent_limits(&self, options: &Options) -> Result<AgentLimits, Diagnostic> {
        apply_options(&self.limits, options)
            .map_err(|error| diagnostic(&codes::source::OPTION_UNSUPPORTED, error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::cluster::{PROTOCOL_JOB_SPECS, PROTOCOL_READER_MODE};

    use super::*;

    /// Returns the protocol versions of the commands for one change.
    fn protocols(name: &str, value: Option<&str>) -> Result<Vec<u32>, SourceError> {
        let current = [("reader", "log"), ("newer", "1")];
        let current = current.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let changes = [(name.to_owned(), value.map(str::to_owned))];
        let update = OptionUpdate::new("shop", &current.into(), &changes.into())?;
        assert_eq!(update.lines.len(), update.commands.len());
        Ok(update.commands.iter().map(Command::min_protocol).collect())
    }

    #[test]
    fn a_change_uses_the_oldest_command_that_can_express_it() {
        assert!(protocols("reader", Some("log")).unwrap().is_empty());
        let set = protocols("reader", Some("slot")).unwrap();
        assert_eq!(set, [PROTOCOL_READER_MODE]);
        assert_eq!(protocols("reader", None).unwrap(), [PROTOCOL_JOB_SPECS]);
    }

    #[test]
    fn an_unknown_option_can_only_be_unset_and_only_if_it_is_stored() {
        assert_eq!(protocols("newer", None).unwrap(), [PROTOCOL_JOB_SPECS]);
        for (name, value) in [("newer", Some("2")), ("typo", None)] {
            let error = protocols(name, value).unwrap_err().to_string();
            assert!(error.contains("known options: "), "{error}");
        }
    }
}
