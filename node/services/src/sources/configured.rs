//! Sources of the configuration: added when they are new, changed when the file has changed.
//!
//! A source may be changed by a command as well. So the node remembers what its file said last, and leaves
//! alone what the file has not changed since: a node that starts again must not bring
//! back an address that was given up.

use std::{fs, io, path::PathBuf};

use pgcapture_engine::cluster::{Origin, PROTOCOL_THIRD};
use pgcapture_settings::config::SourceSection;
use tokio_util::sync::CancellationToken;

use super::{Definition, SourceError, Sources, secrets::replace_file};

/// What the configuration said last of each source: a file each, in JSON.
#[derive(Debug)]
struct Configured {
    directory: PathBuf,
}

impl Configured {
    const fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Tells whether a section is another one than the last that was kept; true when none was.
    fn is_changed(&self, name: &str, section: &SourceSection) -> bool {
        let said = fs::read_to_string(self.directory.join(name));
        said.ok() != Some(text(section))
    }

    /// Keeps a section that has taken effect.
    fn keep(&self, name: &str, section: &SourceSection) -> io::Result<()> {
        replace_file(&self.directory, name, &text(section))
    }
}

/// No password is in it: the configuration takes none but by reference.
fn text(section: &SourceSection) -> String {
    // What cannot be written counts as changed, and is applied again.
    let text = serde_json::to_string(section).unwrap_or_default();
    // What was kept before there were these keys is the same without them.
    ["log", "on_gap", "reader"].iter().fold(text, |text, key| {
        text.replace(&format!("\"{key}\":null,"), "")
    })
}

impl Sources {
    /// Adds what the configuration declares, or changes it as the file has changed. What fails is logged with
    /// its next step and does not stop the node.
    pub async fn add_configured(&self, name: &str, section: &SourceSection) {
        if let Err(error) = self.apply_section(name, section).await {
            tracing::error!(
                source = name,
                code = error.explanation().code,
                next = error.next(),
                "a source of the configuration is not as the file says: {error}"
            );
        }
    }

    async fn apply_section(&self, name: &str, section: &SourceSection) -> Result<(), SourceError> {
        let definition = Definition::new(name, section.clone(), "", Origin::Config)?;
        let configured = Configured::new(self.configured.clone());
        if self.get(name).is_ok() {
            if !configured.is_changed(name, section) {
                return Ok(());
            }
            self.wait_for_protocol(PROTOCOL_THIRD).await;
        } else {
            self.wait_for_log(&definition.log).await;
        }
        self.add(definition, &CancellationToken::new()).await?;
        if let Err(error) = configured.keep(name, section) {
            tracing::warn!(source = name, %error, "cannot remember what the configuration says");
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
        let configured = Configured::new(folder.path().join("configured"));
        let section = |url: &str| SourceSection {
            url: url.to_owned(),
            ..SourceSection::default()
        };
        let first = section("postgres://me@db/shop");
        assert!(configured.is_changed("shop", &first));
        configured.keep("shop", &first).unwrap();
        assert!(!configured.is_changed("shop", &first));
        assert!(configured.is_changed("shop", &section("postgres://me@db2/shop")));
        for key in ["on_gap", "\"log\""] {
            assert!(!text(&first).contains(key), "{}", text(&first));
        }
        // No name is in the way of another.
        configured.keep("shop.new", &first).unwrap();
        configured.keep("shop.eu", &first).unwrap();
        assert!(!configured.is_changed("shop.new", &first));
    }
}
