//! Stores the settings of a logical replica's periodic checks.

use super::{
    rejection::Rejection, replica_options::change_of, row_check, schema_check, spec::SpecChange,
    state::State,
};

/// A new setting of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckSetting {
    /// `None` selects the default.
    pub text: Option<String>,
    /// Turning a check off also removes its results.
    pub is_off: bool,
}

impl State {
    /// Returns the spec change that stores the given settings, and keeps the others.
    ///
    /// # Errors
    ///
    /// Fails if the replica does not exist.
    pub fn set_checks(
        &self,
        replica: &str,
        schema: Option<&CheckSetting>,
        rows: Option<&CheckSetting>,
    ) -> Result<SpecChange, Rejection> {
        let mut options = Vec::new();
        for (setting, option, results) in [
            (schema, schema_check::SETTING, schema_check::RESULTS),
            (rows, row_check::SETTING, row_check::RESULTS),
        ] {
            let Some(setting) = setting else { continue };
            options.push((option, setting.text.as_deref()));
            if setting.is_off {
                options.extend(results.iter().map(|it| (*it, None)));
            }
        }
        Ok(change_of(self.follower(replica)?, &options))
    }
}
