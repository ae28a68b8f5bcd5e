//! `pgcapture export`: writes the objects of a cluster as a manifest.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Args;
use pgcapture_api::manifest::ExportView;
use pgcapture_engine::codes;
use pgcapture_engine::manifest::{
    object::{Kind, ObjectId, Owner, Settings, Value, key},
    query::PLACEHOLDER,
};

use super::{
    document::{Document, VERSION},
    input::{self, BYTES_MAX},
    keys, literal,
    snapshot::{Clients, Snapshot},
};
use crate::{
    Failure, Global,
    show::{output, plain::plain},
};

/// Arguments of `export`.
#[derive(Args, Debug)]
pub struct ExportArgs {
    /// Write the manifest to this file instead of standard output.
    ///
    /// Unlike a shell redirection, this keeps the previous file if the node cannot be reached. It
    /// replaces only a file that is empty or a manifest.
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
}

/// Runs `export`.
pub async fn run(global: &Global, args: ExportArgs) -> Result<(), Failure> {
    let mut clients = Clients::connect(global).await?;
    let context = clients.context().await?;
    let snapshot = Snapshot::read(global, &mut clients, &context, None).await?;
    let (text, warnings) = render(&snapshot, Path::new(&context.data_dir));
    for warning in warnings {
        output::stderr(&format!("! {warning}\n"));
    }
    match args.file.filter(|path| path != Path::new("-")) {
        Some(path) => write(&path, &text),
        None if global.output.is_human_readable() => Ok(output::data(&text)?),
        None => Ok(output::value(global, &ExportView::from(&snapshot.cluster))?),
    }
}

/// Writes the manifest to `path`. Refuses to replace a non-empty file that is not a manifest, because a
/// mistyped path could name the node's configuration file.
fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let is_manifest = |(name, old): (String, String)| Document::parse(&name, &old).is_ok();
    let has_content = fs::metadata(path).is_ok_and(|it| it.is_file() && it.len() > 0);
    if has_content && !input::read(path).is_ok_and(is_manifest) {
        let text = format!("{} exists and is not a valid manifest", path.display());
        return Err(Failure::new(7, &codes::node::CONFLICT, text)
            .next("choose another path, or remove the file"));
    }
    fs::write(path, text).map_err(|error| Failure {
        exit: 1,
        code: String::new(),
        text: format!("cannot write {}: {error}", path.display()),
        next: "check the path of -f".to_owned(),
    })
}

/// Returns the manifest and its warnings, which are also comments in the manifest. The text is the
/// same for the same settings, so that it can be compared and kept in version control.
pub(super) fn render(snapshot: &Snapshot, data_dir: &Path) -> (String, Vec<String>) {
    let (mut out, mut warnings) = (format!("version = {VERSION}\n"), Vec::new());
    for (id, owner) in &snapshot.cluster.owners {
        if !matches!(owner, Owner::Sink(_)) {
            out.push_str(&format!("\n# Not exported: {id} belongs to {owner}.\n"));
        }
    }
    for (id, existing) in snapshot.cluster.declarable() {
        out.push('\n');
        for caveat in caveats(snapshot, id, &existing.settings, data_dir) {
            let caveat = plain(&format!("{id}: {caveat}")).into_owned();
            out.push_str(&format!("# {caveat}\n"));
            warnings.push(caveat);
        }
        out.push_str(&format!(
            "[{}.{}]\n",
            id.kind.as_str(),
            literal::key(&id.name)
        ));
        let mut settings: Vec<_> = existing.settings.0.iter().collect();
        settings.sort_by_key(|(key, _)| keys::rank(id.kind, key));
        for (key, value) in settings {
            let key = match key.split_once('.').filter(|_| id.kind == Kind::Source) {
                Some((table, key)) => format!("{table}.{}", literal::key(key)),
                None => literal::key(key),
            };
            out.push_str(&format!("{key} = {}\n", literal::value(value)));
        }
    }
    if out.len() > BYTES_MAX {
        let limit = BYTES_MAX >> 20;
        warnings.push(format!(
            "the manifest is larger than {limit} MiB; split it, and apply the parts without --prune"
        ));
    }
    (out, warnings)
}

/// Lists what must be corrected before another cluster can create the object from the export.
fn caveats(
    snapshot: &Snapshot,
    id: &ObjectId,
    settings: &Settings,
    data_dir: &Path,
) -> Vec<String> {
    let mut caveats = Vec::new();
    if let Some(reason) = snapshot.uninspected.get(&id.name)
        && id.kind == Kind::Source
    {
        let missing = [key::DDL, key::PLUGIN].into_iter();
        let missing: Vec<_> = missing.filter(|key| settings.get(key).is_none()).collect();
        caveats.push(format!("cannot read {}: {reason}", missing.join(" and ")));
    }
    let file = settings.text(key::PASSWORD).strip_prefix("file:");
    if file.is_some_and(|file| Path::new(file).starts_with(data_dir)) {
        let text = "its password is stored in this node's data directory; another cluster needs \
                    another reference";
        caveats.push(text.to_owned());
    }
    for (key, value) in &settings.0 {
        if matches!(value, Value::Text(text) if text.ends_with(PLACEHOLDER)) {
            caveats.push(format!(
                "the query of \"{key}\" may be a secret and is not exported; another cluster needs it \
                 in place of {PLACEHOLDER}"
            ));
        }
    }
    caveats
}
