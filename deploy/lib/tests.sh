# shellcheck shell=bash
#
# Runs all checks and tests in two phases: the build beside the downloads and most linters, then the tests beside
# the other linters and rustdoc. The run fails if any step fails, or if no test ran.

# The only test that runs cargo to build something.
quickstart_test=quickstart_shows_changes_to_a_new_user

install_test_tools() {
    local packages=()
    command -v protoc >/dev/null || packages+=(protobuf-compiler libprotobuf-dev)
    command -v shellcheck >/dev/null || packages+=(shellcheck)
    PATH=$PATH:/usr/sbin command -v pgbouncer >/dev/null || packages+=(pgbouncer)
    # The tests unpack data fixtures written by released versions.
    command -v xz >/dev/null || packages+=(xz-utils)
    # One test copies money between locales.
    if has_apt && [[ $(locale -a) != *de_DE.utf8* ]]; then packages+=(locales-all); fi
    if ((${#packages[@]} > 0)); then apt_install "${packages[@]}"; fi
    use_python
    install_extension pglogical pglogical_output
    install_extension repack pg_repack
    has_go || use_fetched_go
    if install_pulsar; then
        use_pulsar_class_archive
    else
        say "Apache Pulsar is unavailable: skipping the tests that need it"
    fi
    install_sink_targets
    install_operations_tools
    install_package_test_tools
    install_console_tools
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

# install_extension PACKAGE LIBRARY: works only for Debian's PostgreSQL. With any other installation, the tests of the
# extension are skipped.
install_extension() {
    local bin major server version
    bin=$(dirname "$(readlink -f "$(postgres_bin)/postgres")")
    [[ $bin == /usr/lib/postgresql/*/bin && ! -e $bin/../lib/$2.so ]] || return 0
    major=$(basename "${bin%/bin}")
    # The newest build of an extension can need a newer server. Installing that would restart the machine's own servers.
    server=$(dpkg-query --show --showformat='${Package}=${Version}' "postgresql-$major")
    (apt_install "$server" "postgresql-$major-$1") && return 0
    for version in $(apt-cache madison "postgresql-$major-$1" | awk 'NR > 1 { print $3 }'); do
        (apt_install "$server" "postgresql-$major-$1=$version") && return 0
    done
    say "$2 is unavailable: skipping the tests that need it"
}

# Go 1.21 and later download the toolchain version that client/examples/go requires.
has_go() {
    command -v go >/dev/null && [[ $(go env GOVERSION) > go1.20 ]]
}

# Uses Go from conda-forge, because the distribution's Go may be too old to download a toolchain.
use_fetched_go() {
    local directory=$target/quickstart/go
    if [[ ! -x $directory/bin/go ]]; then conda_install "$directory" go-nocgo; fi
    export PATH=$directory/bin:$PATH
}

# ended: the EXIT trap. Stops the jobs, reports a failed step and removes temporary directories.
ended() {
    stop_jobs
    report_failed_step
    rm -rf "$logs" "$passing_majors"
}

# skip_check TEXT: reports a check that cannot run on this machine, now and in the summary.
skip_check() {
    step_outcome=skipped
    printf 'skipped check: %s\n' "$1" | tee -a "$logs/skipped-checks" >&2
}

# compile COMMAND…: runs a build. If rustc crashes on its incremental cache, removes that cache and builds once more.
compile() {
    local errors=$logs/compile-$BASHPID
    if { "$@" 2>&1 >&3 | tee "$errors" >&2; } 3>&1; then return 0; fi
    grep -q "internal compiler error: encountered incremental compilation error" "$errors" || return 1
    say "rustc crashed on its incremental cache: building again without it"
    rm -rf "$target/debug/incremental"
    "$@"
}

# Builds the test binaries, and lists them for `run_binaries`.
build_tests() {
    cargo test --workspace --locked --no-run --message-format json-render-diagnostics >"$logs/artifacts.json"
}

# run_binaries NAME OPTIONS…: runs the test binaries with run_tests.py, and saves their output for the counts.
run_binaries() {
    local jobs=5
    # Four tests are enough to keep a slow machine busy, and they time out less easily than five.
    [[ $half == both ]] || jobs=4
    python3 deploy/lib/run_tests.py "$logs/artifacts.json" "$logs/$1" --jobs "${PGCAPTURE_TEST_JOBS:-$jobs}" "${@:2}"
}

documentation_tests() {
    cargo test --workspace --locked --no-fail-fast --doc 2>&1 | tee "$logs/documentation.log"
}

# Tests the package that check_python_client has installed, against the binary that `build` has built.
python_client_tests() {
    PGCAPTURE_BIN=$target/$profile/pgcapture PGCAPTURE_PG_BIN=$(postgres_bin) \
        "$target/quickstart/python/bin/pytest" -q -p no:cacheprovider --tb=short client/python
}

# end_to_end MAJOR OPTIONS…: runs the tests that start servers, on the given PostgreSQL major version.
end_to_end() {
    local bin
    bin=$(fetch_major "$1")
    PGCAPTURE_PG_BIN=$bin run_binaries "end-to-end-$1" "${@:2}" \
        --package=pgcapture-{actors,node,chaos-tests,harness}
}

build_steps() {
    step "build of the tests" compile build_tests
    # Build first, so that the quickstart test does not spend its timeout on compiling.
    $fast || step "build of the pgcapture binary" build
}

# The steps that mostly wait for the network. They run during the build.
download_and_lint_steps() {
    local job
    step "test tools" install_test_tools
    start_job python_steps
    step "other PostgreSQL versions" use_other_majors
    step "JavaScript" check_javascript
    step "Go" check_go
    step "licences, crate sources and dependency rules" check_dependencies
    step "client packages" check_packages
    step "security advisories" check_advisories
    await_job "$job"
}

python_steps() {
    step "Python" check_python
    step "Python client" check_python_client
    step "Python tests of the alerts and the chart" check_operations_tests
    step "Python tests of the console" check_console_tests
}

# The linters that no test depends on. They use only the CPU time that the build and the tests leave.
background_lint_steps() {
    renice -n "${PGCAPTURE_LINT_NICE:-19}" -p "$BASHPID" >/dev/null
    step "Protocol Buffers" check_proto
    step "C and Java" check_other_languages
    step "SQL" check_sql
}

# The steps that need cargo's lock on the build directory. They run one after another, during the other tests. The
# compilers have a low priority, so that they use only the CPU time that the tests leave.
cargo_steps() {
    local low_priority=(nice -n "${PGCAPTURE_LINT_NICE:-19}")
    $fast || step "quickstart test" run_binaries quickstart --only "$quickstart_test"
    step "documentation tests" documentation_tests
    step "clippy" compile "${low_priority[@]}" cargo clippy --workspace --all-targets --locked -- -D warnings
    # Document only libraries, because the binary has the same name as the client library. The other two variables
    # have the values that `cargo clippy` has set above, so that cargo does not check the libraries again.
    $fast || step "documentation" "${low_priority[@]}" env RUSTDOCFLAGS="-D warnings" \
        RUSTC_WORKSPACE_WRAPPER="$(realpath "$(rustc --print sysroot)/bin/clippy-driver")" \
        CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__ \
        cargo doc --workspace --lib --no-deps --locked
}

# Runs the tests of the Python client and of the alerts, side by side. Their clusters and Prometheus use CPU time for as
# long as they run, as Pulsar does in the Rust tests. The two sets therefore cost less one after the other.
# Sets `has_failed` on a failure.
installation_steps() {
    local name
    local -A started
    start_job half_step 2 "tests of the Python client" python_client_tests >"$logs/client" 2>&1
    started[client]=$job
    start_job half_step 1 "tests of the alerts, the dashboard and the Helm chart" operations_tests \
        >"$logs/operations" 2>&1
    started[operations]=$job
    for name in client operations; do
        await_job "${started[$name]}" || has_failed=true
        cat "$logs/$name" >&2
    done
}

# test_steps OPTIONS…: runs the tests and `cargo_steps` side by side. Both run to their end, even if the other fails.
# Sets `has_failed` on a failure.
test_steps() {
    local bin name other_majors=() names=(cargo-steps)
    local -A beside
    for bin in "${PGCAPTURE_PG_OLDER_BIN:-}" "${PGCAPTURE_PG_NEWER_BIN:-}"; do
        if [[ -n $bin ]]; then other_majors+=(--also-on "$(postgres_major "$bin")" "$bin"); fi
    done
    start_job cargo_steps >"$logs/cargo-steps" 2>&1
    beside[cargo-steps]=$job
    if ! $fast; then
        # These two sets use one core at most, so the Rust tests do not wait for them.
        start_job half_step 2 "tests of the packages" package_tests "$target/$profile/pgcapture" >"$logs/packages" 2>&1
        beside[packages]=$job
        start_job half_step 1 "tests of the console" console_tests >"$logs/console" 2>&1
        beside[console]=$job
        names+=(packages console)
        installation_steps
    fi
    start_job step "tests: unit, property, contract, end to end, examples" \
        run_binaries tests --half "$half" --skip "$quickstart_test" "${other_majors[@]}" "$@"
    await_job "$job" || has_failed=true
    say "waiting for the steps that ran beside the tests; their output follows"
    for name in "${names[@]}"; do
        await_job "${beside[$name]}" || has_failed=true
        cat "$logs/$name" >&2
    done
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
    local passed failed ignored skipped other_half
    skipped_tests
    skipped=$(skipped_tests | wc -l)
    read -r passed failed ignored < <(
        sed -nE 's/.*test result: .* ([0-9]+) passed; ([0-9]+) failed; ([0-9]+) ignored.*/\1 \2 \3/p' \
            "$logs"/*.log |
            awk '{ p += $1; f += $2; i += $3 } END { print p + 0, f + 0, i + 0 }'
    )
    # Rust's test harness has counted the skipped tests as passed.
    passed=$((passed - skipped))
    other_half=$(sed -n 's/^tests in the other half: //p' "$logs/tests.log")
    if [[ -n $other_half ]]; then
        printf 'skipped: %d tests that run with --half %d\n' "$other_half" $((3 - half))
        skipped=$((skipped + other_half))
    fi
    printf 'tests: %d passed, %d failed, %d skipped, %d ignored, in %d s\n' \
        "$passed" "$failed" "$skipped" "$ignored" "$SECONDS"
    ((passed > 0))
}

# print_failures: repeats the end of each failed test's output, because a CI service may show only the last lines.
print_failures() {
    awk '
        /^---- .* stdout ----$/ || /^failures:$/ {
            if (title) print title
            for (line = (count > 20 ? count - 20 : 0); title && line < count; line++) print substr(kept[line], 1, 400)
            title = /^----/ ? $0 : ""
            count = 0
            next
        }
        # A backtrace would push out the message.
        /^ +([0-9]+: |at [.\/])/ { next }
        title && NF { kept[count++] = $0 }
    ' "$logs"/*.log
    # Long lines can push all that out as well, so end with one line for each test: its name, and its panic or error.
    awk '
        function flush() { if (name) print "failed: " name ":" substr(cause, 1, 300); name = cause = ""; left = 0 }
        /^---- .* stdout ----$/ { flush(); name = $2; next }
        /^failures:$/ { flush() }
        !cause && /panicked at|^Error: / { left = 3 }
        name && NF && left-- > 0 { cause = cause " " $0 }
        END { flush() }
    ' "$logs"/*.log
}

report() {
    print_failures
    if [[ -e $logs/skipped-checks ]]; then cat "$logs/skipped-checks"; fi
    print_counts || fail 1 "no test ran" "read the messages above"
    if $has_failed; then fail 1 "a step failed" "search the messages above for \"error:\""; fi
}

run_tests() {
    local majors=() fast=false half=both has_failed=false left_out=() major job build_job lint_job
    while (($# > 0)); do
        case $1 in
            --pg) IFS=, read -r -a majors <<<"${2:-}"; shift ;;
            --pg=*) IFS=, read -r -a majors <<<"${1#*=}" ;;
            --half) half=${2:-}; shift ;;
            --half=*) half=${1#*=} ;;
            --fast) fast=true ;;
            *) fail 2 "unknown option for test: $1" "use --pg 14,16,17,18,19, --half or --fast" ;;
        esac
        shift || break
    done
    [[ $half =~ ^(1|2|auto|both)$ ]] || fail 2 "unknown half \"$half\"" "use --half 1, 2, auto or both"
    for major in "${majors[@]}"; do major_version "$major" >/dev/null; done

    install_missing
    logs=$(mktemp -d)
    passing_majors=$(mktemp -d)
    chmod 755 "$passing_majors"
    touch "$logs/tests.log"
    trap ended EXIT
    choose_half
    [[ $half == both ]] || set_next_half "$half"

    step "scripts" check_scripts
    step "format" cargo fmt --all --check
    start_job build_steps
    build_job=$job
    if $fast; then
        left_out=(--skip quickstart_)
        use_python
    else
        download_and_lint_steps
        start_job background_lint_steps >"$logs/linters" 2>&1
        lint_job=$job
    fi
    await_job "$build_job"

    test_steps "${left_out[@]}"
    if ! $fast; then
        await_job "$lint_job" || has_failed=true
        cat "$logs/linters" >&2
    fi
    for major in "${majors[@]}"; do
        if $has_failed; then break; fi
        start_job step "end-to-end tests on PostgreSQL $major" end_to_end "$major" "${left_out[@]}"
        await_job "$job" || has_failed=true
    done
    report
    [[ $half == both ]] || set_next_half $((3 - half))
}
