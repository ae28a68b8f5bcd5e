# shellcheck shell=bash
#
# Checks the Rust dependencies against deny.toml with cargo-deny, and the packages of the client.

advisory_url=https://github.com/RustSec/advisory-db

# cargo_deny ARGUMENTS…: runs the installed cargo-deny, or else downloads one.
cargo_deny() {
    local tool=(cargo deny)
    if ! cargo deny --version >/dev/null 2>&1; then
        tool=("$target/quickstart/cargo-deny")
        if [[ ! -x ${tool[0]} ]]; then fetch_cargo_deny "${tool[0]}"; fi
    fi
    "${tool[@]}" "$@"
}

# fetch_cargo_deny FILE: installs a prebuilt binary if a conda client is available, or builds from source.
fetch_cargo_deny() {
    local unpacked=$target/quickstart/cargo-deny-built
    say "installing cargo-deny"
    rm -rf "$unpacked"
    if conda_program >/dev/null; then
        conda_install "$unpacked" cargo-deny=0.19.0
    else
        cargo install -q --locked --root "$unpacked" cargo-deny@0.19.0
    fi
    install -m 755 "$unpacked/bin/cargo-deny" "$1"
    rm -rf "$unpacked"
}

# Checks the dependency rules, licences and crate sources.
check_dependencies() {
    cargo_deny check --hide-inclusion-graph bans licenses sources
}

# Checks the manifests and file lists of the crates that can be published. Building the packages would take minutes.
check_packages() {
    cargo package --quiet --locked --no-verify --allow-dirty --target-dir "$target/quickstart/packages" \
        -p pgcapture-proto -p pgcapture-values -p pgcapture-derive -p pgcapture
}

# Checks for security advisories, in the clone that PGCAPTURE_ADVISORY_DB names or else in a new clone. Skips the check
# only if the download fails.
check_advisories() {
    local place=$target/quickstart/advisories database=${PGCAPTURE_ADVISORY_DB:-} expected
    rm -rf "$place"
    mkdir -p "$place"
    if [[ -z $database ]]; then
        database=$place/clone
        if ! GIT_TERMINAL_PROMPT=0 timeout 20 git clone -q --depth 1 "$advisory_url" "$database"; then
            skip_check "security advisories: cannot download $advisory_url; set PGCAPTURE_ADVISORY_DB to a clone"
            return 0
        fi
    fi
    [[ -e $database/.git && -d $database/crates ]] ||
        fail 1 "$database is not a Git clone of an advisory database" \
            "git clone $advisory_url, and set PGCAPTURE_ADVISORY_DB to the absolute path of the clone"
    local check=(check --config "$place/deny.toml" --disable-fetch --hide-inclusion-graph advisories)
    awk -v path="$place/cache" '{ print } $0 == "[advisories]" { print "db-path = \"" path "\"" }' \
        deny.toml >"$place/deny.toml"
    # cargo-deny expects the database in a directory whose name is a hash that differs between its versions. It
    # reports that name when the directory is missing.
    cargo_deny "${check[@]}" >"$place/missing" 2>&1 || true
    expected=$(grep -oE '/cache/[[:alnum:]._-]+-[0-9a-f]{16}' "$place/missing" | sed -n 1p) ||
        fail 1 "cargo-deny did not name its database directory: $(<"$place/missing")" "use cargo-deny 0.19"
    ln -s "$(cd -- "$database" && pwd)" "$place$expected"
    cargo_deny "${check[@]}"
}
