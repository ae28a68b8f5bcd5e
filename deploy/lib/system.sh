# shellcheck shell=bash
#
# Checks and installs the prerequisites: Rust, PostgreSQL's server binaries and a C toolchain. The
# crates `ring` and `rdkafka` compile C, and rustc links with cc.
#
# Root is needed only if something is missing. On Debian and its derivatives, the script prints an
# apt command for the missing packages and runs it as root or with sudo. On other systems, it lists
# the packages and exits with 1.

# The minimum supported Rust version. rustup reads rust-toolchain.toml instead.
rust_needed=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
# This version added TID range scans and the pgoutput options that we rely on.
oldest_postgres=14

# postgres_bin: prints the directory of the server binaries, or returns 1 if there is none. Tries
# PGCAPTURE_PG_BIN, then PATH, then the usual package locations with the newest version first.
postgres_bin() {
    local candidate
    if [[ -n ${PGCAPTURE_PG_BIN:-} ]]; then
        printf '%s\n' "$PGCAPTURE_PG_BIN"
        return 0
    fi
    while read -r candidate; do
        if [[ -x $candidate/initdb && -x $candidate/postgres ]]; then
            printf '%s\n' "$candidate"
            return 0
        fi
    done < <(
        tr ':' '\n' <<<"$PATH"
        printf '%s\n' /usr/lib/postgresql/*/bin /usr/pgsql-*/bin /opt/homebrew/opt/postgresql@*/bin |
            sort -rV
        printf '%s\n' /usr/local/pgsql/bin
    )
    return 1
}

check_postgres_bin() {
    [[ -z ${PGCAPTURE_PG_BIN:-} || -x $PGCAPTURE_PG_BIN/initdb ]] ||
        fail 1 "PGCAPTURE_PG_BIN is $PGCAPTURE_PG_BIN, which has no initdb" \
            "point it to the directory with initdb and postgres, or unset it"
}

# postgres_major DIRECTORY: prints the major version of the binaries in DIRECTORY.
postgres_major() {
    "$1/postgres" --version | sed -E 's/^[^0-9]*([0-9]+).*/\1/'
}

check_rust() {
    if ! command -v cargo >/dev/null && [[ -x ${CARGO_HOME:-$HOME/.cargo}/bin/cargo ]]; then
        PATH="${CARGO_HOME:-$HOME/.cargo}/bin:$PATH"
    fi
    command -v cargo >/dev/null ||
        fail 1 "Rust is missing" \
            "install it with rustup (https://rustup.rs), open a new shell, and try again"
    local have
    have=$(rustc --version | cut -d' ' -f2) ||
        fail 1 "rustc does not run" "rustup toolchain install"
    if [[ $(printf '%s\n' "$rust_needed" "$have" | sort -V | head -n 1) != "$rust_needed" ]]; then
        fail 1 "Rust $have is older than $rust_needed" \
            "rustup update, or install rustup (https://rustup.rs): it selects the version in rust-toolchain.toml"
    fi
}

# missing_packages: prints the Debian packages that are missing, one per line.
missing_packages() {
    missing_build_packages
    postgres_bin >/dev/null || printf '%s\n' postgresql
}

# missing_build_packages: prints those that the build needs. All but the C compiler are for librdkafka.
missing_build_packages() {
    command -v cc >/dev/null || printf '%s\n' gcc libc6-dev
    command -v c++ >/dev/null || printf '%s\n' g++
    command -v make >/dev/null || printf '%s\n' make
    command -v pkg-config >/dev/null || printf '%s\n' pkg-config
    pkg-config --exists openssl 2>/dev/null || printf '%s\n' libssl-dev
    pkg-config --exists zlib 2>/dev/null || printf '%s\n' zlib1g-dev
}

has_apt() {
    command -v apt-get >/dev/null && [[ -r /etc/os-release ]] &&
        grep -Eq '^ID(_LIKE)?=.*(debian|ubuntu)' /etc/os-release
}

# as_root COMMAND…: runs the command as root, with sudo if necessary.
as_root() {
    if [[ $(id -u) -eq 0 ]]; then "$@"; else sudo -- "$@"; fi
}

apt_install() {
    local how=""
    if ! has_apt; then
        fail 1 "missing Debian packages: $*. This script installs packages only on Debian and Ubuntu" \
            "install a C and C++ compiler, make, pkg-config, OpenSSL's headers and PostgreSQL's server \
($oldest_postgres or newer) with your package manager (Fedora: gcc-c++ make openssl-devel postgresql-server; \
Arch: base-devel openssl postgresql; macOS: brew install openssl pkgconf postgresql), or set \
PGCAPTURE_PG_BIN to the directory that has initdb; then try again"
    fi
    if [[ $(id -u) -ne 0 ]]; then
        command -v sudo >/dev/null ||
            fail 1 "missing packages: $*. Installing them needs root, and sudo is not available" \
                "as root: apt-get update && apt-get install --no-install-recommends $*"
        how="sudo "
    fi
    say "missing on this machine: $*"
    say "running: ${how}apt-get update && ${how}apt-get install --no-install-recommends $*"
    # There may be no terminal, so apt must not prompt. Wait for its lock if another process holds it.
    local quiet=(-o DPkg::Lock::Timeout=300 -qq)
    as_root apt-get "${quiet[@]}" update >&2 ||
        fail 1 "apt-get update failed" "fix the package sources (see the messages above) and try again"
    without_default_cluster as_root env DEBIAN_FRONTEND=noninteractive \
        apt-get "${quiet[@]}" install -y --no-install-recommends "$@" >&2 ||
        fail 1 "apt-get install failed" "fix the errors above and try again"
}

# without_default_cluster COMMAND… PACKAGES…: runs the command, but stops Debian's postgresql package from
# creating and starting its default cluster, because these scripts use only temporary servers. An existing
# createcluster.conf is respected. The override is removed afterwards, so later installations are unaffected.
without_default_cluster() {
    local settings=/etc/postgresql-common/createcluster.conf code=0
    if [[ " $* " != *" postgresql "* || -e $settings ]]; then
        "$@"
        return
    fi
    say "temporarily setting create_main_cluster = false in $settings, so that the package starts no server"
    as_root mkdir -p "${settings%/*}" || return
    printf 'create_main_cluster = false\n' | as_root tee "$settings" >/dev/null || return
    "$@" || code=$?
    as_root rm -f "$settings"
    return "$code"
}

# install_missing: installs the prerequisites of `run`. Idempotent.
install_missing() {
    check_rust
    check_postgres_bin
    local packages directory major
    mapfile -t packages < <(missing_packages)
    if ((${#packages[@]} > 0)); then
        apt_install "${packages[@]}"
    fi
    directory=$(postgres_bin) ||
        fail 1 "PostgreSQL's initdb was not found after installation" \
            "set PGCAPTURE_PG_BIN to the directory that has initdb"
    major=$(postgres_major "$directory")
    if ((major < oldest_postgres)); then
        fail 1 "PostgreSQL $major in $directory is older than $oldest_postgres" \
            "install a newer one, or set PGCAPTURE_PG_BIN to its directory"
    fi
    # pgcapture has its own search for PostgreSQL. Make it use the same installation as this script.
    export PGCAPTURE_PG_BIN=$directory
    say "using PostgreSQL $major in $directory, $(rustc --version)"
}
