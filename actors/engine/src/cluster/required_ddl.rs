//! Records that a source was added with `--ddl require`, so that its agent can warn if DDL capture disappears.

use super::{
    protocol::PROTOCOL_JOB_SPECS,
    spec::{SpecChange, SpecId},
    state::State,
};

/// The kind of the spec, which is named after the source. It is not a source option, because an older node does not
/// capture a source with an unknown option.
const KIND: &str = "ddl-capture";
const REQUIRED: &str = "required";

impl State {
    #[must_use]
    pub fn is_ddl_required(&self, source: &str) -> bool {
        let spec = self.specs.get(&SpecId::new(KIND, source));
        spec.is_some_and(|it| it.options.contains_key(REQUIRED))
    }

    /// Returns the change that records whether a source requires DDL capture. Returns `None` if that is recorded
    /// already, or if older nodes cannot store specs.
    #[must_use]
    pub fn set_ddl_required(&self, source: &str, is_required: bool) -> Option<SpecChange> {
        let is_changed = self.is_ddl_required(source) != is_required;
        (is_changed && self.protocol() >= PROTOCOL_JOB_SPECS).then(|| SpecChange {
            id: SpecId::new(KIND, source),
            source: source.to_owned(),
            options: [(REQUIRED.to_owned(), is_required.then(|| "true".to_owned()))].into(),
        })
    }
}
