# shellcheck shell=bash
#
# Implements `deploy/quickstart test --half`, which divides the tests that start servers between two runs.
# `half` is 1, 2 or `both`.

# The whole suite took 86 minutes on two cores on which initdb took 1300 ms of CPU time. At this CPU time of initdb
# for each core, it would take 45 minutes.
initdb_ms_per_core_max=340

# Holds the half that `--half auto` runs next.
next_half_file=$target/next-half

# initdb_cpu_ms: prints the CPU time of initdb. Like the tests, it mostly starts processes and runs catalog queries.
initdb_cpu_ms() {
    local directory=$passing_majors/speed as_user=() TIMEFORMAT='%3U %3S' user system
    mkdir -p "$directory"
    if [[ $(id -u) -eq 0 ]]; then
        chown nobody "$directory"
        as_user=(runuser -u nobody --)
    fi
    {
        time "${as_user[@]}" "$(postgres_bin)/initdb" -D "$directory" --locale=C --no-sync >"$logs/speed" 2>&1
    } 2>"$logs/speed-time" || fail 1 "initdb failed: $(tail -n 5 "$logs/speed")" "fix the error above"
    rm -rf "$directory"
    read -r user system <"$logs/speed-time"
    printf '%d\n' $((10#${user//[.,]/} + 10#${system//[.,]/}))
}

# is_slow_machine INITDB_MS: returns whether the whole suite would take more than 45 minutes. It uses four cores at most.
is_slow_machine() {
    local cores
    cores=$(getconf _NPROCESSORS_ONLN)
    (($1 > initdb_ms_per_core_max * (cores < 4 ? cores : 4)))
}

# Replaces `auto` in `half`. Without an earlier run, the commit decides, so that new machines run both halves too.
choose_half() {
    local samples=4 total_ms=0 sample ms
    [[ $half == auto ]] || return 0
    # The speed of a shared machine varies from second to second.
    for ((sample = 0; sample < samples; sample++)); do
        ms=$(initdb_cpu_ms)
        total_ms=$((total_ms + ms))
    done
    ms=$((total_ms / samples))
    if ! is_slow_machine "$ms"; then
        half=both
    elif [[ -s $next_half_file ]]; then
        half=$(<"$next_half_file")
    else
        half=$((16#$(git rev-parse --short=8 HEAD 2>/dev/null || echo 0) % 2 + 1))
    fi
    say "initdb took $ms ms of CPU time: running with --half $half"
}

# set_next_half HALF: a run names its own half at its start and the other half when it has passed, so a half that
# has failed runs again.
set_next_half() {
    mkdir -p "$target"
    printf '%s\n' "$1" >"$next_half_file"
}

# half_step HALF NAME COMMAND…: runs a step that belongs to one half, or reports that this run leaves it out.
half_step() {
    if [[ $half == both || $half == "$1" ]]; then
        step "${@:2}"
    else
        skip_check "$2: they run with --half $1"
    fi
}
