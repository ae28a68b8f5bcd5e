# shellcheck shell=bash
#
# Runs all checks and tests, starting with the steps that are most likely to fail. The run stops at
# the first failed step. It also fails if no test ran.

install_test_tools() {
    local packages=()
    # Debian ships pip and venv as separate packages.
    has_python || packages+=(python3 python3-pip python3-venv)
    command -v protoc >/dev/null || packages+=(protobuf-compiler libprotobuf-dev)
    command -v shellcheck >/dev/null || packages+=(shellcheck)
    PATH=$PATH:/usr/sbin command -v pgbouncer >/dev/null || packages+=(pgbouncer)
    # The tests unpack data fixtures written by released versions.
    command -v xz >/dev/null || packages+=(xz-utils)
    if ((${#packages[@]} > 0)); then apt_install "${packages[@]}"; fi
    has_python ||
        fail 1 "$(command -v python3) cannot create virtual environments" \
            "install pip and venv for it, or put another python3 first on PATH"
    install_pglogical
    has_go || use_fetched_go
    install_pulsar || say "Apache Pulsar is unavailable: skipping the tests that need it"
    install_regression_sql || say "PostgreSQL's source package is unavailable: skipping the regression SQL tests"
}

# Exports the oldest and the newest PostgreSQL major version, for upgrade tests and version-specific tests.
use_other_majors() {
    if conda_program >/dev/null; then
        PGCAPTURE_PG_OLDER_BIN=${PGCAPTURE_PG_OLDER_BIN:-$(fetch_major 14)}
        PGCAPTURE_PG_NEWER_BIN=${PGCAPTURE_PG_NEWER_BIN:-$(fetch_major 18)}
        export PGCAPTURE_PG_OLDER_BIN PGCAPTURE_PG_NEWER_BIN
    else
        say "cannot download PostgreSQL 14 and 18 without a conda client: skipping the tests that need them"
    fi
}

# Works only for Debian's PostgreSQL. With any other installation, the pglogical tests are skipped.
install_pglogical() {
    local bin major
    bin=$(dirname "$(readlink -f "$(postgres_bin)/postgres")")
    [[ $bin == /usr/lib/postgresql/*/bin && ! -e $bin/../lib/pglogical_output.so ]] || return 0
    major=$(basename "${bin%/bin}")
    (apt_install "postgresql-$major-pglogical") || say "pglogical is unavailable: skipping the tests that need it"
}

# Go 1.21 and later download the toolchain version that client/examples/go requires.
has_go() {
    command -v go >/dev/null && [[ $(go env GOVERSION) > go1.20 ]]
}

# Uses Go from conda-forge, because the distribution's Go may be too old.
use_fetched_go() {
    local directory=$target/quickstart/go
    if [[ ! -x $directory/bin/go ]]; then conda_install "$directory" go-nocgo=1.26; fi
    export PATH=$directory/bin:$PATH
}

has_python() {
    python3 -c 'import ensurepip, pip' 2>/dev/null
}

# step NAME COMMAND…: runs the command and prints its duration. A failure exits the script, and `ended`
# reports the step. Do not add `||` here, because that would disable `set -e` inside the step.
step() {
    local began=$SECONDS
    current_step=$1
    shift
    say "$current_step"
    "$@"
    say "$current_step: passed in $((SECONDS - began)) s"
    current_step=""
}

# ended: the EXIT trap. Reports a failed step and removes temporary directories.
ended() {
    local code=$?
    if ((code != 0)) && [[ -n $current_step ]]; then
        if ((counted_runs > 0)); then print_counts; fi
        printf 'error: %s failed\n  next: read the messages above\n' "$current_step" >&2
    fi
    rm -rf "$logs" "$passing_majors"
}

# counted NAME COMMAND…: runs a step and saves its output, so that its tests can be counted.
counted() {
    local name=$1
    shift
    step "$name" kept "$logs/$((++counted_runs)).log" "$@"
}

kept() {
    local log=$1
    shift
    "$@" 2>&1 | tee "$log"
}

# Checks the dependency rules, licences and crate sources in deny.toml. Advisories are not checked,
# because their database is an external repository and the result could change between two runs.
check_dependencies() {
    local tool=(cargo deny)
    if ! cargo deny --version >/dev/null 2>&1; then
        tool=("$target/quickstart/cargo-deny")
        if [[ ! -x ${tool[0]} ]]; then fetch_cargo_deny "${tool[0]}"; fi
    fi
    "${tool[@]}" check --hide-inclusion-graph bans licenses sources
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

documentation() {
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked
}

# end_to_end MAJOR OPTIONS…: runs the tests that start servers, on the given PostgreSQL major version.
end_to_end() {
    local bin
    bin=$(fetch_major "$1")
    shift
    PGCAPTURE_PG_BIN=$bin cargo test --locked --no-fail-fast \
        -p pgcapture-actors -p pgcapture-node -p pgcapture-chaos-tests -p pgcapture-harness --test '*' -- "$@"
}

# each_major_tests DIRECTORY: runs the version-specific tests with the PostgreSQL binaries in DIRECTORY.
each_major_tests() {
    PGCAPTURE_PG_BIN=$1 cargo test --workspace --locked --no-fail-fast --test '*' -- _on_each_major
}

# skipped_tests: prints a line for each test of each run that reported itself as skipped (deploy/harness/src/skip.rs).
skipped_tests() {
    local log
    for log in "$logs"/*.log; do
        sed -n 's/.*\(skipped: [[:alnum:]_:]*: \)/\1/p' "$log" | sort -u -k2,2
    done
}

# print_counts: prints the skipped tests and the totals of all runs; returns 1 when no test ran.
print_counts() {
    local passed failed ignored skipped
    skipped_tests
    skipped=$(skipped_tests | wc -l)
    read -r passed failed ignored < <(
        sed -nE 's/.*test result: .* ([0-9]+) passed; ([0-9]+) failed; ([0-9]+) ignored.*/\1 \2 \3/p' \
            "$logs"/*.log |
            awk '{ p += $1; f += $2; i += $3 } END { print p + 0, f + 0, i + 0 }'
    )
    # Rust's test harness has counted the skipped tests as passed.
    passed=$((passed - skipped))
    printf 'tests: %d passed, %d failed, %d skipped, %d ignored, in %d s\n' \
        "$passed" "$failed" "$skipped" "$ignored" "$SECONDS"
    ((passed > 0))
}

report() {
    print_counts || fail 1 "no test ran" "read the messages above"
}

run_tests() {
    local majors=() fast=false left_out=() major bin
    while (($# > 0)); do
        case $1 in
            --pg) IFS=, read -r -a majors <<<"${2:-}"; shift ;;
            --pg=*) IFS=, read -r -a majors <<<"${1#*=}" ;;
            --fast) fast=true ;;
            *) fail 2 "unknown option for test: $1" "use --pg 14,16,17,18,19 or --fast" ;;
        esac
        shift
    done
    for major in "${majors[@]}"; do major_version "$major" >/dev/null; done

    install_missing
    logs=$(mktemp -d)
    passing_majors=$(mktemp -d)
    chmod 755 "$passing_majors"
    counted_runs=0
    current_step=""
    trap ended EXIT

    step "scripts" check_scripts
    step "format" cargo fmt --all --check
    step "clippy" cargo clippy --workspace --all-targets --locked -- -D warnings
    if $fast; then
        left_out=(--skip quickstart_)
    else
        install_test_tools
        use_other_majors
        step "Python" check_python
        step "SQL" check_sql
        step "licences, crate sources and dependency rules" check_dependencies
        step "documentation" documentation
        # Build first, so that the quickstart test does not spend its timeout on compiling.
        step "build of the pgcapture binary" build
    fi
    counted "tests: unit, property, contract, end to end, examples, documentation" \
        cargo test --workspace --locked --no-fail-fast -- "${left_out[@]}"
    for bin in "${PGCAPTURE_PG_OLDER_BIN:-}" "${PGCAPTURE_PG_NEWER_BIN:-}"; do
        [[ -n $bin ]] || continue
        counted "version-specific tests on PostgreSQL $(postgres_major "$bin")" each_major_tests "$bin"
    done
    for major in "${majors[@]}"; do
        counted "end-to-end tests on PostgreSQL $major" end_to_end "$major" "${left_out[@]}"
    done
    report
}
