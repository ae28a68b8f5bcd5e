//! Views of an exported manifest and of the result of applying a manifest.

use std::collections::BTreeMap;

use pgcapture_engine::manifest::object::{Cluster, Kind, Settings, Value};
use serde::Serialize;

use crate::{check::CheckView, diagnostic::DiagnosticView};

/// Result of `apply`.
#[derive(Clone, Debug, Serialize)]
pub struct ApplyView {
    /// Whether the plan has any steps or rejections.
    pub differs: bool,
    /// Number of steps that were applied.
    pub applied: usize,
    pub steps: Vec<StepView>,
    pub rejections: Vec<RejectionView>,
    pub unlisted: Vec<UnlistedView>,
    pub unverified: Vec<UnverifiedView>,
    pub error: Option<DiagnosticView>,
}

#[derive(Clone, Debug, Serialize)]
pub struct StepView {
    pub action: &'static str,
    pub kind: &'static str,
    pub name: String,
    pub state: StepState,
    pub changes: Vec<ChangeView>,
    pub checks: Vec<CheckView>,
    /// The consequences of a removal, one line each.
    pub effects: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum StepState {
    /// The node has not checked the step.
    Planned,
    Checked,
    Applied,
    Failed,
}

/// A change to one setting. The caller must redact both values.
#[derive(Clone, Debug, Serialize)]
pub struct ChangeView {
    pub key: String,
    pub from: Option<Value>,
    pub to: Option<Value>,
}

/// A difference that cannot be applied.
#[derive(Clone, Debug, Serialize)]
pub struct RejectionView {
    pub kind: &'static str,
    pub name: String,
    pub key: Option<String>,
    /// Line number in the manifest, starting at 1.
    pub line: Option<usize>,
    pub text: String,
    pub next: String,
}

/// An object that is not in the manifest and is left unchanged.
#[derive(Clone, Debug, Serialize)]
pub struct UnlistedView {
    pub kind: &'static str,
    pub name: String,
}

/// A setting that cannot be compared because the source's database was not read.
#[derive(Clone, Debug, Serialize)]
pub struct UnverifiedView {
    pub kind: &'static str,
    pub name: String,
    pub key: &'static str,
}

/// Result of `export`: the settings of each object, by kind and then by name.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct ExportView {
    pub kinds: BTreeMap<&'static str, BTreeMap<String, Settings>>,
}

impl From<&Cluster> for ExportView {
    fn from(cluster: &Cluster) -> Self {
        let mut kinds: BTreeMap<_, _> = Kind::ALL.map(|it| (it.as_str(), BTreeMap::new())).into();
        for (id, existing) in cluster.declarable() {
            let objects = kinds.entry(id.kind.as_str()).or_default();
            objects.insert(id.name.clone(), existing.settings.clone());
        }
        Self { kinds }
    }
}
