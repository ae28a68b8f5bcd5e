# shellcheck shell=bash
#
# Runs the steps of `deploy/quickstart test`, in the foreground or as background jobs. Do not call these functions
# before `||` or in a condition, because that would disable `set -e` inside the step.

current_step=""
running_jobs=()

# step NAME COMMAND…: runs the command and prints its duration. A failure exits the shell, whose EXIT trap must call
# report_failed_step.
step() {
    local began=$SECONDS step_outcome=passed
    current_step=$1
    shift
    say "$current_step"
    "$@"
    say "$current_step: $step_outcome in $((SECONDS - began)) s"
    current_step=""
}

report_failed_step() {
    if [[ -n $current_step ]]; then
        printf 'error: %s failed\n  next: read the messages above\n' "$current_step" >&2
    fi
}

# start_job COMMAND…: runs the command in the background, in its own process group, and sets `job` to its id.
start_job() {
    set -m
    (
        set +m
        group=$BASHPID
        trap report_failed_step EXIT
        trap 'current_step=""; exit 143' TERM
        # SIGKILL gives the script no chance to stop its jobs, so each job watches the script.
        {
            while kill -0 $$; do sleep 1; done
            kill -TERM -- "-$group"
        } >/dev/null 2>&1 &
        "$@"
    ) </dev/null &
    job=$!
    set +m
    running_jobs[job]=$job
}

# await_job ID: waits for a job, stops any process that it left behind, and returns its exit code.
await_job() {
    local code=0
    wait "$1" || code=$?
    stop_job "$1"
    return "$code"
}

# stop_job ID: terminates the job's process group, and kills it if it is still there after five seconds.
stop_job() {
    local tries=50
    kill -TERM -- "-$1" 2>/dev/null || true
    while kill -0 -- "-$1" 2>/dev/null && ((--tries > 0)); do sleep 0.1; done
    kill -KILL -- "-$1" 2>/dev/null || true
    unset "running_jobs[$1]"
}

stop_jobs() {
    local id
    for id in "${running_jobs[@]}"; do stop_job "$id"; done
}
