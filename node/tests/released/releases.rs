//! The released versions, and their folders under `fixtures/released`.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// A released version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Release(&'static str);

pub(crate) const V0_1: Release = Release("0.1.0");
pub(crate) const V0_2: Release = Release("0.2.0");

/// Every release, oldest first.
pub(crate) const RELEASES: [Release; 2] = [V0_1, V0_2];

impl Release {
    pub(crate) fn file(self, name: &str) -> PathBuf {
        let package = Path::new(env!("CARGO_MANIFEST_DIR"));
        package.join("fixtures/released").join(self.0).join(name)
    }

    /// Reads one of the release's interface lists, such as `cli.txt`.
    pub(crate) fn surface(self, name: &str) -> String {
        fs::read_to_string(self.file(name)).expect("every release has this list")
    }
}

/// `deploy/quickstart rolling` builds the last release listed in that file.
#[test]
fn every_listed_release_is_tested() {
    let lines = include_str!("../../fixtures/released/RELEASES").lines();
    let listed: Vec<_> = lines.filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(listed, RELEASES.map(|release| release.0));
}
