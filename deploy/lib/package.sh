# shellcheck shell=bash
#
# Packages a statically linked binary for any Linux on this machine's CPU architecture. The binary does not depend
# on the system's C library. It resolves host names only through /etc/hosts and DNS (names.c).

# package [DIRECTORY]: builds the archive in DIRECTORY and prints its path.
package() {
    local place=${1:-$target/package} triple machine version name program packages
    # Resolve a relative path against the caller's directory, which the script has left.
    [[ $place == /* ]] || place=$OLDPWD/$place
    check_rust
    mapfile -t packages < <(missing_build_packages)
    if ((${#packages[@]} > 0)); then apt_install "${packages[@]}"; fi
    triple=$(rustc -vV | sed -n 's/^host: //p')
    [[ $triple == *-linux-* ]] || fail 1 "$triple is not Linux" "run it on Linux, on the target CPU architecture"
    machine=${triple%%-*}
    version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
    name=pgcapture-$version-linux-$machine

    say "building the static binary $name (fully optimised, so it takes longer than a release build)"
    mkdir -p "$target/package/$name" "$place"
    cc -O2 -c deploy/lib/names.c -o "$target/package/names.o"
    # With an explicit --target, these flags do not apply to build scripts and proc macros.
    OPENSSL_STATIC=1 LIBZ_SYS_STATIC=1 \
        CARGO_ENCODED_RUSTFLAGS=$(printf '%s\x1f' -Ctarget-feature=+crt-static)-Clink-arg=$target/package/names.o \
        cargo build --profile dist --locked -p pgcapture-node --target "$triple" >&2
    program=$target/$triple/dist/pgcapture
    if LC_ALL=C readelf -d "$program" | grep -q NEEDED; then
        fail 1 "$program still needs shared libraries" "readelf -d $program"
    fi

    cp -r "$program" LICENSE README.md ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md docs "$target/package/$name/"
    tar -C "$target/package" --owner=0 --group=0 -czf "$place/$name.tar.gz" "$name"
    say "$(du -h "$place/$name.tar.gz" | cut -f1) for any Linux on $machine: unpack it and run $name/pgcapture"
    printf '%s\n' "$place/$name.tar.gz"
}
