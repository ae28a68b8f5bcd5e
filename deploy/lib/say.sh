# shellcheck shell=bash
#
# Progress and error messages for the scripts. They go to stderr, because stdout is reserved for data.

say() {
    printf '==> %s\n' "$*" >&2
}

# fail EXIT_CODE PROBLEM NEXT_STEP: prints the problem and the next step, then exits.
fail() {
    printf 'error: %s\n  next: %s\n' "$2" "$3" >&2
    exit "$1"
}
