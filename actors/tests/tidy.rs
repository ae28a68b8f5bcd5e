//! Repository-wide convention checks.
//!
//! These tests read sources, manifests and documents as text. They build nothing and need only
//! cargo. A rule belongs here if no compiler check or lint can enforce it: file headers, file
//! length, allowed dependencies between crates, and the steps that the README may require.
//!
//! `deny.toml` enforces the same dependency rules on the resolved tree. Here they are checked on
//! the manifests, which distinguish dependencies from dev-dependencies.

#[cfg(test)]
#[path = "tidy/imports.rs"]
mod imports;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Maximum lines per source file. A longer file covers more than one subject.
const LONGEST_FILE: usize = 800;

/// Maximum lines per document, so that readers get to the end.
const LONGEST_DOCUMENTS: [(&str, usize); 2] = [("README.md", 80), ("ARCHITECTURE.md", 200)];

/// Directories to skip because they hold generated files.
const IGNORED_DIRS: [&str; 4] = ["target", ".git", "corpus", "node_modules"];

/// Source directories of the crates that must have no import cycles between files.
const ACYCLIC_DIRS: [&str; 13] = [
    "proto/values/src/",
    "client/src/",
    "actors/engine/src/",
    "actors/src/",
    "actors/sinks/src/",
    "node/config/src/",
    "node/api/src/",
    "node/cluster/src/",
    "node/console/src/",
    "node/server/src/",
    "node/cli/src/",
    "node/devtools/src/",
    "node/src/",
];

/// The only crates with code that opt out of the workspace lints, which forbid `unsafe`.
const UNSAFE: [&str; 2] = ["actors/kafka-native/Cargo.toml", "node/heap/Cargo.toml"];

/// Dependency rule for a crate: the workspace crates that it may use and the third-party crates
/// that it must not use.
struct DependencyRule {
    manifest: &'static str,
    allowed: &'static [&'static str],
    /// Space-separated names of forbidden crates.
    forbidden: &'static str,
}

const DEPENDENCY_RULES: [DependencyRule; 23] = [
    DependencyRule {
        manifest: "proto/Cargo.toml",
        allowed: &[],
        forbidden: "actix clap redb tokio tokio-postgres",
    },
    DependencyRule {
        manifest: "proto/values/Cargo.toml",
        allowed: &["pgcapture-proto"],
        forbidden: "actix axum clap rand redb tokio tokio-postgres tonic tracing",
    },
    DependencyRule {
        manifest: "actors/engine/Cargo.toml",
        allowed: &["pgcapture-proto", "pgcapture-values"],
        forbidden: "actix actix-rt axum clap metrics openraft pulsar rand redb rustix socket2 tempfile \
                tokio tokio-postgres tokio-util tonic tracing uuid",
    },
    DependencyRule {
        manifest: "actors/Cargo.toml",
        allowed: &["pgcapture-engine", "pgcapture-proto", "pgcapture-values"],
        forbidden: "axum clap openraft redb tonic tonic-health tonic-reflection",
    },
    // The sinks reach the node through traits, so that they compile in parallel with the actors.
    DependencyRule {
        manifest: "actors/sinks/Cargo.toml",
        allowed: &[
            "pgcapture-engine",
            "pgcapture-kafka-native",
            "pgcapture-proto",
            "pgcapture-values",
        ],
        forbidden: "actix axum clap openraft pulsar redb tokio-postgres tonic",
    },
    DependencyRule {
        manifest: "node/config/Cargo.toml",
        allowed: &["pgcapture-actors", "pgcapture-engine"],
        forbidden: "actix axum clap openraft postgres-protocol pulsar redb tokio-postgres",
    },
    // The views must stay usable by both the CLI and the server.
    DependencyRule {
        manifest: "node/api/Cargo.toml",
        allowed: &["pgcapture-config", "pgcapture-engine", "pgcapture-proto"],
        forbidden: "actix axum clap indicatif openraft postgres-protocol pulsar redb tokio tokio-postgres tonic",
    },
    DependencyRule {
        manifest: "node/cluster/Cargo.toml",
        allowed: &[
            "pgcapture-actors",
            "pgcapture-engine",
            "pgcapture-proto",
            "pgcapture-config",
        ],
        forbidden: "actix axum clap postgres-protocol pulsar tokio-postgres",
    },
    // The console knows a node only through its API, so that it cannot bypass authorization.
    DependencyRule {
        manifest: "node/console/Cargo.toml",
        allowed: &[
            "pgcapture-api",
            "pgcapture-config",
            "pgcapture-engine",
            "pgcapture-proto",
            "pgcapture-values",
        ],
        forbidden: "actix clap openraft postgres-protocol pulsar redb tokio-postgres",
    },
    DependencyRule {
        manifest: "node/server/Cargo.toml",
        allowed: &[
            "pgcapture-actors",
            "pgcapture-api",
            "pgcapture-console",
            "pgcapture-cluster",
            "pgcapture-engine",
            "pgcapture-heap",
            "pgcapture-proto",
            "pgcapture-sinks",
            "pgcapture-config",
        ],
        forbidden: "clap openraft postgres-protocol pulsar redb tokio-postgres",
    },
    // CLI commands know a node only through its API, so that they compile in parallel with the
    // server.
    DependencyRule {
        manifest: "node/cli/Cargo.toml",
        allowed: &[
            "pgcapture-actors",
            "pgcapture-api",
            "pgcapture-engine",
            "pgcapture-proto",
            "pgcapture-config",
            "pgcapture-values",
        ],
        forbidden: "actix axum openraft postgres-protocol pulsar redb tokio-postgres",
    },
    // `dev` and `bench` run their servers, nodes and consumers with the test harness.
    DependencyRule {
        manifest: "node/devtools/Cargo.toml",
        allowed: &[
            "pgcapture-actors",
            "pgcapture-cluster",
            "pgcapture-cli",
            "pgcapture-engine",
            "pgcapture-proto",
            "pgcapture-server",
            "pgcapture-sinks",
            "pgcapture-config",
            "pgcapture-harness",
        ],
        forbidden: "openraft postgres-protocol pulsar redb tokio-postgres tokio-postgres-rustls",
    },
    DependencyRule {
        manifest: "node/Cargo.toml",
        allowed: &[
            "pgcapture-actors",
            "pgcapture-cluster",
            "pgcapture-cli",
            "pgcapture-commit",
            "pgcapture-devtools",
            "pgcapture-engine",
            "pgcapture-heap",
            "pgcapture-server",
            "pgcapture-config",
        ],
        forbidden: "openraft postgres-protocol pulsar redb tokio-postgres tokio-postgres-rustls",
    },
    DependencyRule {
        manifest: "actors/prost-build/Cargo.toml",
        allowed: &[],
        forbidden: "",
    },
    DependencyRule {
        manifest: "node/commit/Cargo.toml",
        allowed: &[],
        forbidden: "",
    },
    DependencyRule {
        manifest: "actors/kafka-native/Cargo.toml",
        allowed: &[],
        forbidden: "",
    },
    DependencyRule {
        manifest: "node/heap/Cargo.toml",
        allowed: &[],
        forbidden: "",
    },
    DependencyRule {
        manifest: "node/base2histogram/Cargo.toml",
        allowed: &[],
        forbidden: "",
    },
    DependencyRule {
        manifest: "client/Cargo.toml",
        allowed: &["pgcapture-derive", "pgcapture-proto", "pgcapture-values"],
        forbidden: "actix axum clap openraft pulsar redb tokio-postgres",
    },
    DependencyRule {
        manifest: "client/derive/Cargo.toml",
        allowed: &[],
        forbidden: "prost tokio tonic",
    },
    DependencyRule {
        manifest: "chaos-tests/Cargo.toml",
        allowed: &["pgcapture", "pgcapture-proto", "pgcapture-harness"],
        forbidden: "actix axum openraft pulsar redb",
    },
    DependencyRule {
        manifest: "deploy/workspace-hack/Cargo.toml",
        allowed: &["pgcapture"],
        forbidden: "",
    },
    // The harness uses only SQL, gRPC and processes, so its results also hold for users.
    DependencyRule {
        manifest: "deploy/harness/Cargo.toml",
        allowed: &["pgcapture", "pgcapture-proto"],
        forbidden: "actix axum clap openraft pulsar redb",
    },
];

/// Package names of the workspace's crates.
const WORKSPACE_CRATES: [&str; 21] = [
    "pgcapture",
    "pgcapture-actors",
    "pgcapture-api",
    "pgcapture-cluster",
    "pgcapture-chaos-tests",
    "pgcapture-cli",
    "pgcapture-commit",
    "pgcapture-console",
    "pgcapture-derive",
    "pgcapture-devtools",
    "pgcapture-engine",
    "pgcapture-heap",
    "pgcapture-kafka-native",
    "pgcapture-node",
    "pgcapture-proto",
    "pgcapture-server",
    "pgcapture-sinks",
    "pgcapture-config",
    "pgcapture-harness",
    "pgcapture-values",
    "workspace-hack",
];

fn root() -> PathBuf {
    let actors = Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = actors
        .parent()
        .expect("the actors folder is inside the repository");
    root.to_path_buf()
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the repository-relative path and the content of every file with one of `extensions`,
/// sorted.
fn files(extensions: &[&str]) -> Vec<(String, String)> {
    let (root, mut folders, mut found) = (root(), vec![root()], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("a folder of the repository") {
            let path = entry.expect("an entry of it").path();
            let name = path
                .file_name()
                .expect("entries have names")
                .to_string_lossy()
                .into_owned();
            if path.is_symlink() || IGNORED_DIRS.contains(&name.as_str()) {
                continue;
            }
            let extension = path.extension().map(|text| text.to_string_lossy());
            if path.is_dir() {
                folders.push(path);
            } else if extension.is_some_and(|text| extensions.contains(&text.as_ref())) {
                let text = String::from_utf8_lossy(&fs::read(&path).expect("a readable file"))
                    .into_owned();
                let below = path
                    .strip_prefix(&root)
                    .expect("below the root")
                    .display()
                    .to_string();
                found.push((below, text));
            }
        }
    }
    assert!(!found.is_empty(), "no file matches: the walk is broken");
    found.sort();
    found
}

/// Fails if there are any violations of `rule`, listing one per line.
fn assert_no_violations(rule: &str, breaks: &[String]) {
    assert!(breaks.is_empty(), "{rule}:\n  {}", breaks.join("\n  "));
}

/// Returns the names in a manifest's tables whose header ends with `dependencies`. Includes
/// dev-dependencies only if `with_tests` is set.
fn dependencies(manifest: &str, with_tests: bool) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut inside = false;
    for line in manifest.lines().map(str::trim) {
        if let Some(header) = line.strip_prefix('[') {
            let header = header.trim_end_matches(']');
            let last = header.rsplit('.').next().unwrap_or(header);
            inside = last.ends_with("dependencies") && (with_tests || last != "dev-dependencies");
        } else if inside && !line.starts_with('#') && line.contains('=') {
            let name = line.split(['=', '.', ' ']).next().unwrap_or_default();
            names.insert(name.to_owned());
        }
    }
    names
}

#[test]
fn every_source_file_has_a_module_doc_and_stays_within_size_limits() {
    let mut breaks = Vec::new();
    for (path, text) in files(&["rs"]) {
        // The inputs of the macro tests deliberately look like user code, so they need no header.
        if !path.contains("/ui/") && !text.starts_with("//!") {
            breaks.push(format!("{path} does not start with //!"));
        }
        let lines = text.lines().count();
        if lines > LONGEST_FILE {
            breaks.push(format!("{path} has {lines} lines, over {LONGEST_FILE}"));
        }
        if path.ends_with("/mod.rs") {
            breaks.push(format!("{path}: foo.rs beside foo/, never mod.rs"));
        }
    }
    assert_no_violations("a source file", &breaks);
}

#[test]
fn sql_for_users_databases_is_ascii() {
    let scripts = files(&["sql"]).into_iter();
    let found = scripts.filter(|(path, text)| path.starts_with("actors/src/") && !text.is_ascii());
    assert_no_violations(
        "PostgreSQL rejects a script with a character that the database's encoding lacks, even in a comment",
        &Vec::from_iter(found.map(|(path, _)| path)),
    );
}

#[test]
fn the_engine_does_no_io() {
    let mut breaks = Vec::new();
    for (path, text) in files(&["rs"]) {
        if !path.starts_with("actors/engine/src/") {
            continue;
        }
        for (number, line) in (1..).zip(text.lines().map(str::trim_start)) {
            if line.starts_with("//") {
                continue;
            }
            for harness in ["env", "fs", "net", "process", "thread"] {
                if line.contains(&format!("std::{harness}")) {
                    breaks.push(format!("{path}:{number}: std::{harness}"));
                }
            }
            if line.contains("::now()") {
                breaks.push(format!("{path}:{number}: time comes in as an argument"));
            }
        }
    }
    assert_no_violations("the engine is pure", &breaks);
}

#[test]
fn files_have_no_import_cycles() {
    let mut breaks = Vec::new();
    for folder in ACYCLIC_DIRS {
        let sources = files(&["rs"]).into_iter().filter_map(|(path, text)| {
            let below = path.strip_prefix(folder)?;
            Some((below.to_owned(), text))
        });
        let circles = imports::Files::read(sources).cycles();
        breaks.extend(circles.iter().map(|circle| format!("{folder}: {circle}")));
    }
    assert_no_violations("a circle of files", &breaks);
}

#[test]
fn import_cycles_of_every_form_are_detected() {
    let circles = |parent: &str, child: &str| {
        let files = [("lib.rs", "mod a;"), ("a.rs", parent), ("a/b.rs", child)];
        let files = files.map(|(path, text)| (path.to_owned(), text.to_owned()));
        imports::Files::read(files.into_iter()).cycles()
    };
    let child =
        "use super::Thing;\npub fn work(_: Thing) {}\nimpl Thing {\n    fn go(&self) {}\n}\n";
    let up = "a/b.rs uses Thing of a.rs";
    for (parent, down) in [
        ("use self::b::{work, x as y};\nmod b;\n", "work"),
        ("pub use b::work;\nmod b;\nfn f() { work(Thing) }\n", "work"),
        ("mod b;\nfn f() { b::work(Thing) }\n", "work"),
        (
            "mod b;\nimpl Thing {\n    fn f(&self) { self.go() }\n}\n",
            "Thing::go",
        ),
    ] {
        let parent = format!("{parent}pub struct Thing;\n");
        let down = format!("a.rs uses {down} of a/b.rs");
        assert_eq!(circles(&parent, child), [down.as_str(), up], "{parent}");
    }
    for parent in [
        "pub use b::work;\nmod b;\n// work\n",
        "mod b;\n#[cfg(test)]\nmod tests {\n    use super::b::work;\n}\n",
        "#[cfg(test)]\nmod b;\nfn f() { b::work(Thing) }\n",
    ] {
        let parent = format!("{parent}pub struct Thing;\n");
        assert!(circles(&parent, child).is_empty(), "{parent}");
    }
}

#[test]
fn manifests_follow_the_dependency_rules() {
    let mut breaks = Vec::new();
    for fence in DEPENDENCY_RULES {
        for name in dependencies(&read(fence.manifest), false) {
            let foreign = WORKSPACE_CRATES.contains(&name.as_str())
                && !fence.allowed.contains(&name.as_str());
            if foreign
                || fence
                    .forbidden
                    .split_whitespace()
                    .any(|never| never == name)
            {
                breaks.push(format!("{} must not see {name}", fence.manifest));
            }
        }
    }
    assert_no_violations("who may depend on what", &breaks);
}

#[test]
fn every_member_has_a_dependency_rule_and_inherits_workspace_versions_and_lints() {
    let members: BTreeSet<String> = files(&["toml"])
        .into_iter()
        .map(|(path, _)| path)
        .filter(|path| path.ends_with("/Cargo.toml") && !path.contains("/fuzz/"))
        .collect();
    let fenced: BTreeSet<String> = DEPENDENCY_RULES
        .map(|fence| fence.manifest.to_owned())
        .into();
    assert_eq!(members, fenced, "a crate without a fence, or the other way");

    let mut breaks = Vec::new();
    for path in members {
        let manifest = read(&path);
        for name in dependencies(&manifest, true) {
            let short = format!("\n{name}.workspace = true");
            let long = format!("\n{name} = {{ workspace = true");
            if !manifest.contains(&short) && !manifest.contains(&long) {
                breaks.push(format!("{path}: {name} names a version of its own"));
            }
        }
        let has_own_lints =
            UNSAFE.contains(&path.as_str()) || path == "deploy/workspace-hack/Cargo.toml";
        if !has_own_lints && !manifest.contains("\n[lints]\nworkspace = true") {
            breaks.push(format!("{path} does not take the workspace's lints"));
        }
    }
    assert_no_violations("one place for versions and lints", &breaks);
}

/// Returns each crate with the features that are enabled when the tests of `manifest` are built.
fn features(manifest: &str) -> BTreeSet<String> {
    let tree = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--color=never", "--prefix=none"])
        .args(["--format={p} {f}", "--manifest-path", manifest])
        .current_dir(root())
        .output()
        .expect("cargo runs");
    let output = String::from_utf8_lossy(&tree.stderr);
    assert!(tree.status.success(), "{output}");
    let printed = String::from_utf8_lossy(&tree.stdout);
    let crates = printed.lines().map(|line| line.trim_end_matches(" (*)"));
    crates.map(str::to_owned).collect()
}

#[test]
fn single_crate_tests_use_the_same_features_as_the_workspace_build() {
    let all = features("Cargo.toml");
    let manifests = DEPENDENCY_RULES.iter().map(|fence| fence.manifest);
    let sharing =
        manifests.filter(|path| dependencies(&read(path), true).contains("workspace-hack"));
    let sharing: Vec<_> = sharing.collect();
    assert!(sharing.contains(&"node/Cargo.toml"), "{sharing:?}");
    let mut breaks = Vec::new();
    for manifest in sharing {
        let own = features(manifest);
        let others = own.difference(&all);
        breaks.extend(others.map(|other| format!("{manifest}: {other}")));
    }
    let rule =
        "other features than the workspace's: add whoever asks for those to deploy/workspace-hack";
    assert_no_violations(rule, &breaks);
}

/// The `dist` profile inherits each per-crate override of the release profile, unless it overrides that crate too.
#[test]
fn the_dist_profile_resets_every_lowered_optimisation_level() {
    let manifest = read("Cargo.toml");
    let overrides = |profile: &str| {
        let header = format!("[profile.{profile}.package]");
        let lines = manifest.lines().skip_while(|line| *line != header).skip(1);
        let lines = lines.take_while(|line| !line.starts_with('['));
        BTreeMap::from_iter(lines.filter_map(|line| line.split_once(".opt-level = ")))
    };
    let expected = BTreeMap::from_iter(overrides("release").into_keys().map(|name| (name, "3")));
    assert!(expected.contains_key("openraft"), "{expected:?}");
    assert_eq!(overrides("dist"), expected);
}

#[test]
fn the_manifest_parser_separates_dependencies_from_dev_dependencies() {
    let manifest = "[dependencies]\na.workspace = true\n# b = 1\nc = { workspace = true }\n\
                    [target.'cfg(unix)'.dependencies]\nd.workspace = true\n\
                    [dev-dependencies]\ne = \"1\"\n[lints]\nworkspace = true\n";
    let names = |with_tests| Vec::from_iter(dependencies(manifest, with_tests));
    assert_eq!(names(false), ["a", "c", "d"]);
    assert_eq!(names(true), ["a", "c", "d", "e"]);
}

#[test]
fn no_file_contains_a_machine_specific_path() {
    // Built at run time, so that this file does not violate the rule itself.
    let prefixes = ["home", "root", "work", "Users"].map(|prefix| format!("/{prefix}/"));
    let mut breaks = Vec::new();
    for (path, text) in files(&["md", "proto", "rs", "sh", "toml", "yaml", "yml"]) {
        for (number, line) in (1..).zip(text.lines()) {
            for prefix in &prefixes {
                // Match only at the start of a word: `our/work/` is a relative path.
                let named = line.match_indices(prefix.as_str()).any(|(at, _)| {
                    let before = line.get(..at).and_then(|text| text.chars().next_back());
                    before.is_none_or(|before| " \"'`(=:".contains(before))
                });
                if named {
                    breaks.push(format!("{path}:{number}: {prefix}"));
                }
            }
        }
    }
    assert_no_violations("a path of one machine", &breaks);
}

#[test]
fn each_error_code_is_defined_once_and_in_its_own_family() {
    let mut locations_by_code: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut breaks = Vec::new();
    for (path, text) in files(&["rs"]) {
        let Some(file) = path.strip_prefix("actors/engine/src/codes/") else {
            continue;
        };
        // Dump codes use E (existing rows). Cluster codes use
        // R (Raft), because C is for configuration. Sink codes use K, because S is for sources.
        // Manifest codes use F (file).
        let named = match file {
            "dump.rs" | "dump_source.rs" => "existing_rows.rs",
            "cluster.rs" => "raft.rs",
            "sink.rs" => "k.rs",
            "manifest.rs" => "file.rs",
            file => file,
        };
        let family = named.chars().next().unwrap().to_ascii_uppercase();
        for line in text.lines().map(str::trim) {
            let Some(code) = line.strip_prefix("code: \"") else {
                continue;
            };
            let code = code.trim_end_matches(['"', ',']);
            if !code.starts_with(&format!("PGC-{family}")) {
                breaks.push(format!("{path}: {code} belongs to another family"));
            }
            let locations = locations_by_code.entry(code.to_owned()).or_default();
            locations.push(path.clone());
        }
    }
    for (code, locations) in locations_by_code {
        if locations.len() > 1 {
            breaks.push(format!("{code} is used in {}", locations.join(" and ")));
        }
    }
    assert_no_violations("error codes", &breaks);
}

#[test]
fn the_readme_begins_with_exactly_two_commands() {
    let readme = read("README.md");
    let block = readme.split("```").nth(1).expect("commands are shown");
    let commands: Vec<&str> = block
        .lines()
        .skip(1)
        .filter_map(|line| line.split('#').next())
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect();
    assert_eq!(
        commands,
        ["deploy/quickstart run", "deploy/quickstart test"]
    );
}

#[test]
fn required_documents_exist_and_are_within_their_length_limits() {
    assert!(read("CHANGELOG.md").contains("\n## [Unreleased]\n"));
    assert!(read("LICENSE").contains("Version 2.0, January 2004"));
    for (name, longest) in LONGEST_DOCUMENTS {
        assert!(read(name).lines().count() <= longest, "{name}");
    }
    assert!(read("ARCHITECTURE.md").contains("**Architecture Invariant**"));
}

/// Paths that start with `engine/` are relative to the engine's sources. Other paths are relative
/// to the repository or to the actors' sources.
#[test]
fn files_named_in_the_architecture_document_exist() {
    let architecture = read("ARCHITECTURE.md");
    let names = architecture.split('`').skip(1).step_by(2);
    let mut breaks = Vec::new();
    for name in names.filter(|name| name.ends_with(".rs")) {
        let in_engine = name.replace("engine/", "actors/engine/src/");
        let candidates = [name.to_owned(), in_engine, format!("actors/src/{name}")];
        if !candidates
            .iter()
            .any(|candidate| root().join(candidate).exists())
        {
            breaks.push(name.to_owned());
        }
    }
    assert_no_violations("files that are gone", &breaks);
}

#[test]
fn cargo_deny_wrappers_name_crates_that_exist() {
    let (deny, lock) = (read("deny.toml"), read("Cargo.lock"));
    let mut breaks = Vec::new();
    for line in deny.lines().filter(|line| line.contains("wrappers = [")) {
        // Take the quoted strings before the reason, which is the only one that contains spaces.
        let quoted = line.split('"').skip(1).step_by(2);
        for name in quoted.take_while(|text| !text.contains(' ')) {
            if !lock.contains(&format!("\nname = \"{name}\"\n")) {
                breaks.push(format!("{name} is not in Cargo.lock"));
            }
        }
    }
    assert_no_violations("deny.toml", &breaks);
}

/// `cargo install --git` searches the whole repository and fails if several packages have a binary.
#[test]
fn only_one_package_has_a_binary() {
    let is_program = |path: &&String| path.ends_with("src/main.rs") || path.contains("src/bin/");
    let files = files(&["rs"]);
    let programs: Vec<_> = files
        .iter()
        .map(|(path, _)| path)
        .filter(is_program)
        .collect();
    assert_eq!(programs, ["node/src/main.rs"]);
    for (path, manifest) in self::files(&["toml"]) {
        assert!(
            !manifest.contains("\n[[bin]]") || path == "node/Cargo.toml",
            "{path}"
        );
    }
}
