# shellcheck shell=bash
#
# Builds the dist profile with profile-guided optimisation (PGO): an instrumented binary runs the benchmarks in
# pgo-workloads.txt, and a second build uses the counts that it has recorded.

# build_with_pgo: writes $target/pgo/pgcapture.
build_with_pgo() {
    local directory built counts
    install_missing
    rustup component add llvm-tools >&2 ||
        fail 1 "cannot install llvm-profdata" "check the output of: rustup component add llvm-tools"
    install_kafka_and_python
    [[ -n ${PGCAPTURE_KAFKA_LIBS:-} && -n ${PGCAPTURE_SINK_PYTHON:-} ]] ||
        fail 1 "the workloads need Kafka and the Python packages for the sinks" "fix the error above"
    install_pulsar
    mkdir -p "$target/pgo"
    # Cargo compiles each dependency in its own directory, so the paths must be absolute.
    directory=$(cd "$target/pgo" && pwd)
    say "building the instrumented binary"
    built=$(build_for_host "-Cprofile-generate=$directory/raw")
    # The name changes with the code, so that the counts are recorded once for each version of it.
    counts=$directory/$(cat "$built" deploy/lib/pgo-workloads.txt | cksum | cut -d' ' -f1).profdata
    if [[ ! -f $counts ]]; then (record_counts "$built" "$counts"); fi
    say "building the optimised binary"
    # The linker flag groups the code that never ran, so that its pages need not be resident.
    built=$(build_for_host "-Cprofile-use=$counts" -Clink-arg=-Wl,-z,keep-text-section-prefix)
    install "$built" "$directory/pgcapture"
}

pgo_workloads() {
    grep -v -e '^#' -e '^$' deploy/lib/pgo-workloads.txt
}

# record_counts BINARY FILE: fails unless every workload runs, because code without counts is optimised for size.
record_counts() {
    local raw=$target/pgo/raw log=$target/pgo/workload.log workloads workload arguments
    # The baseline would only add time.
    unset PGCAPTURE_DEBEZIUM_JARS LLVM_PROFILE_FILE
    rm -rf "$raw" "$target"/pgo/*.profdata
    mapfile -t workloads < <(pgo_workloads)
    for workload in "${workloads[@]}"; do
        say "recording: pgcapture bench $workload"
        read -ra arguments <<<"$workload"
        "$1" bench "${arguments[@]}" >"$log" 2>&1 </dev/null || fail 1 "the workload failed" "read $log"
    done
    "$(rustc --print target-libdir)/../bin/llvm-profdata" merge --output "$2.partial" "$raw"
    mv "$2.partial" "$2"
}

# check_pgo_workloads BINARY: fails if a workload has an argument that the binary rejects.
check_pgo_workloads() {
    local arguments
    pgo_workloads | while read -ra arguments; do
        "$1" bench "${arguments[@]}" --help >/dev/null || exit
    done
}
