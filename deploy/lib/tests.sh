# shellcheck shell=bash
#
# Every test, in the order in which they are likely to fail; the first step that fails ends the run.
# A run that counted no test is a failure too.

install_test_tools() {
    local packages=()
    # Debian has parts of Python in packages of their own.
    has_python || packages+=(python3 python3-pip python3-venv)
    command -v protoc >/dev/null || packages+=(protobuf-compiler libprotobuf-dev)
    command -v shellcheck >/dev/null || packages+=(shellcheck)
    PATH=$PATH:/usr/sbin command -v pgbouncer >/dev/null || packages+=(pgbouncer)
    # The tests unpack what released versions have stored.
    command -v xz >/dev/null || packages+=(xz-utils)
    if ((${#packages[@]} > 0)); then apt_install "${packages[@]}"; fi
    has_python ||
        fail 1 "$(command -v python3) cannot make environments" "install pip and venv for it, or put another one first"
    install_pglogical
    has_go || use_fetched_go
    install_pulsar || say "there is no Apache Pulsar: the tests that need it are skipped"
    install_regression_sql || say "there is no source package of PostgreSQL: the tests with its regression SQL are skipped"
}

# Tests take the oldest and the newest major from these variables: to upgrade to, and for version-specific behaviour.
use_other_majors() {
    if conda_program >/dev/null; then
        PGCAPTURE_PG_OLDER_BIN=${PGCAPTURE_PG_OLDER_BIN:-$(fetch_major 14)}
        PGCAPTURE_PG_NEWER_BIN=${PGCAPTURE_PG_NEWER_BIN:-$(fetch_major 18)}
        export PGCAPTURE_PG_OLDER_BIN PGCAPTURE_PG_NEWER_BIN
    else
        say "no conda program here to fetch PostgreSQL 14 and 18: the tests that need them are skipped"
    fi
}

# For Debian's PostgreSQL; with any other, the tests of this plugin are skipped.
install_pglogical() {
    local bin major
    bin=$(dirname "$(readlink -f "$(postgres_bin)/postgres")")
    [[ $bin == /usr/lib/postgresql/*/bin && ! -e $bin/../lib/pglogical_output.so ]] || return 0
    major=$(basename "${bin%/bin}")
    (apt_install "postgresql-$major-pglogical") || say "there is no pglogical: the tests that need it are skipped"
}

# Since 1.21 it fetches the version that client/examples/go asks for.
has_go() {
    command -v go >/dev/null && [[ $(go env GOVERSION) > go1.20 ]]
}

# Distributions may have an older one.
use_fetched_go() {
    local directory=$target/quickstart/go
    if [[ ! -x $directory/bin/go ]]; then conda_install "$directory" go-nocgo=1.26; fi
    export PATH=$directory/bin:$PATH
}

has_python() {
    python3 -c 'import ensurepip, pip' 2>/dev/null
}

# step NAME COMMAND…: runs it, with the time it took. The first command that fails ends the script
# (`set -e` holds inside the steps, which is why no `||` stands here); `ended` says which step it was.
step() {
    local began=$SECONDS
    current_step=$1
    shift
    say "$current_step"
    "$@"
    say "$current_step: passed in $((SECONDS - began)) s"
    current_step=""
}

# ended: runs at the end of the script, however it comes.
ended() {
    local code=$?
    if ((code != 0)) && [[ -n $current_step ]]; then
        if ((counted_runs > 0)); then print_counts; fi
        printf 'error: %s failed\n  next: read the messages above\n' "$current_step" >&2
    fi
    rm -rf "$logs" "$passing_majors"
}

# counted NAME COMMAND…: a step whose output is kept, so that its tests can be counted.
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

# The fences between crates, licences and origins (deny.toml). The list of advisories is left out:
# it lives in a repository of its own, and what is tested must not change between two runs.
check_dependencies() {
    local tool=(cargo deny)
    if ! cargo deny --version >/dev/null 2>&1; then
        tool=("$target/quickstart/cargo-deny")
        if [[ ! -x ${tool[0]} ]]; then fetch_cargo_deny "${tool[0]}"; fi
    fi
    "${tool[@]}" check --hide-inclusion-graph bans licenses sources
}

# fetch_cargo_deny FILE: as a built program where one can be had, else from its source.
fetch_cargo_deny() {
    local unpacked=$target/quickstart/cargo-deny-built
    say "fetching cargo-deny"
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

# end_to_end MAJOR OPTIONS…: the tests that start servers, on another major.
end_to_end() {
    local bin
    bin=$(fetch_major "$1")
    shift
    PGCAPTURE_PG_BIN=$bin cargo test --locked --no-fail-fast \
        -p pgcapture-actors -p pgcapture-node -p pgcapture-chaos-tests -p pgcapture-world --test '*' -- "$@"
}

# each_major_tests DIRECTORY: the tests whose expectations depend on the major, with the programs in this directory.
each_major_tests() {
    PGCAPTURE_PG_BIN=$1 cargo test --workspace --locked --no-fail-fast --test '*' -- _on_each_major
}

# skipped_tests: prints a line for each test of each run that reported itself as skipped (deploy/world/src/skip.rs).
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
            *) fail 2 "test does not know the option $1" "--pg 14,16,17,18,19 or --fast" ;;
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
        step "licences, origins and fences" check_dependencies
        step "documentation" documentation
        # Before the tests: the one that runs the quickstart must not spend its time on building.
        step "the program as it is shipped" build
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
