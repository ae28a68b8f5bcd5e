//! Names the Git commit from which the binary is built.
//!
//! This is a macro rather than a build script, because a build script that reruns makes Cargo rebuild its whole package.
//! With the macro, a new commit rebuilds only the small `main.rs` that calls it.

use std::{env, path::Path, process::Command};

use proc_macro::TokenStream;

/// Expands to the hash of `HEAD` as a `&str`, or to `"unknown"` without Git or outside a checkout.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    let code = tracked_commit().unwrap_or_else(|| "\"unknown\"".to_owned());
    code.parse().expect("the generated code is valid Rust")
}

fn tracked_commit() -> Option<String> {
    // A source archive may be unpacked inside another project's repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let hash = git(&["rev-parse", "HEAD"])?;
    // Cargo rebuilds the caller when an included file changes. The reflog changes with every commit and checkout.
    let files = ["HEAD", "logs/HEAD"]
        .into_iter()
        .filter_map(|name| git(&["rev-parse", "--path-format=absolute", "--git-path", name]));
    let includes: Vec<String> = files
        .filter(|file| Path::new(file).is_file())
        .map(|file| format!("const _: &[u8] = include_bytes!({file:?});"))
        .collect();
    Some(format!("{{ {} {hash:?} }}", includes.concat()))
}

/// Runs Git in the folder of the calling package; `None` when it is missing or fails.
fn git(arguments: &[&str]) -> Option<String> {
    let package = env::var_os("CARGO_MANIFEST_DIR")?;
    let mut git = Command::new("git");
    let output = git.args(arguments).current_dir(package).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
