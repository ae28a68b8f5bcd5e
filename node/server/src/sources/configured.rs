//! Applies the sources in the configuration file: adds new ones, and updates those whose section
//! has changed.
//!
//! Commands can also change a source. The node therefore stores each section as last applied, and
//! ignores sections that have not changed since. Otherwise, a restart could restore an address that
//! an operator had replaced.

use std::{fs, io, path::PathBuf};

use pgcapture_config::config::SourceSection;
use pgcapture_engine::cluster::{Origin, PROTOCOL_SERVER_HISTORY};
use tokio_util::sync::CancellationToken;

use super::{
    Definition, SourceError, Sources,
    secrets::replace_file,
    setup_lock::{WAIT_MAX, lock_setup},
};

/// The last applied section of each source, stored as one JSON file per source.
#[derive(Debug)]
struct AppliedSections {
    directory: PathBuf,
}

impl AppliedSections {
    const fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Returns whether `section` differs from the stored one. True if none is stored.
    fn is_changed(&self, name: &str, section: &SourceSection) -> bool {
        let contents = fs::read_to_string(self.directory.join(name));
        contents.ok() != Some(text(section))
    }

    /// Stores a section that has been applied.
    fn store(&self, name: &str, section: &SourceSection) -> io::Result<()> {
        replace_file(&self.directory, name, &text(section))
    }
}

/// Serializes a section. It contains no password, because the configuration accepts only
/// references.
fn text(section: &SourceSection) -> String {
    // A section that cannot be serialized counts as changed and is applied again.
    let text = serde_json::to_string(section).unwrap_or_default();
    // Omit these keys when unset, so that files stored before the keys existed still compare equal.
    let text = text.replace("\"options\":{},", "");
    ["log", "on_gap", "reader"].iter().fold(text, |text, key| {
        text.replace(&format!("\"{key}\":null,"), "")
    })
}

impl Sources {
    /// Adds a configured source, or updates it if its section has changed. A failure is logged with
    /// its next step and does not stop the node.
    pub async fn add_configured(&self, name: &str, section: &SourceSection) {
        if let Err(error) = self.apply_section(name, section).await {
            tracing::error!(
                source = name,
                code = error.error_code().code,
                next = error.next(),
                "cannot apply a source from the configuration file: {error}"
            );
        }
    }

    async fn apply_section(&self, name: &str, section: &SourceSection) -> Result<(), SourceError> {
        let definition = Definition::new(name, section.clone(), "", Origin::Config)?;
        let configured = AppliedSections::new(self.configured.clone());
        let mut setup_lock = None;
        if self.get(name).is_err() {
            self.wait_for_log(&definition.log).await;
            if definition.has_database() {
                let config = definition.connection()?;
                let locking = Box::pin(lock_setup(&config, name, &definition.slot, WAIT_MAX));
                let Some(locked) = self.cancel_setups.run_until_cancelled(locking).await else {
                    // The node is stopping. Its next start applies the section.
                    return Ok(());
                };
                setup_lock = Some(locked?);
            }
        }
        // Another node may have added the source in the meantime.
        if self.get(name).is_ok() {
            if !configured.is_changed(name, section) {
                return Ok(());
            }
            self.wait_for_protocol(PROTOCOL_SERVER_HISTORY).await;
        }
        self.add(definition, &CancellationToken::new()).await?;
        drop(setup_lock);
        if let Err(error) = configured.store(name, section) {
            tracing::warn!(source = name, %error, "cannot record the applied source configuration");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_counts_as_changed_until_it_has_taken_effect() {
        let folder = tempfile::tempdir().unwrap();
        let configured = AppliedSections::new(folder.path().join("configured"));
        let section = |url: &str| SourceSection {
            url: url.to_owned(),
            ..SourceSection::default()
        };
        let first = section("postgres://me@db/shop");
        assert!(configured.is_changed("shop", &first));
        configured.store("shop", &first).unwrap();
        assert!(!configured.is_changed("shop", &first));
        assert!(configured.is_changed("shop", &section("postgres://me@db2/shop")));
        for key in ["on_gap", "\"log\"", "options"] {
            assert!(!text(&first).contains(key), "{}", text(&first));
        }
        // Names that share a prefix must not overwrite each other's files.
        configured.store("shop.new", &first).unwrap();
        configured.store("shop.eu", &first).unwrap();
        assert!(!configured.is_changed("shop.new", &first));
    }
}
