# shellcheck shell=bash
#
# The program in an archive for any Linux on this machine's processor: it needs no shared library, so neither the
# version nor the kind of the C library matters. Names are looked up in /etc/hosts and by DNS (names.c).

# package [DIRECTORY]: builds it and prints the archive's path; DIRECTORY is where it goes.
package() {
    local place=${1:-$target/package} triple machine version name program
    # The script has left the folder from which it was called.
    [[ $place == /* ]] || place=$OLDPWD/$place
    check_rust
    command -v cc >/dev/null || apt_install gcc libc6-dev
    triple=$(rustc -vV | sed -n 's/^host: //p')
    [[ $triple == *-linux-* ]] || fail 1 "$triple is not Linux" "run it on the kind of machine that it is for"
    machine=${triple%%-*}
    version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
    name=pgcapture-$version-linux-$machine

    say "building $name without shared libraries (some minutes)"
    mkdir -p "$target/package/$name" "$place"
    cc -O2 -c deploy/lib/names.c -o "$target/package/names.o"
    # With the target named, build scripts and macros are built as always.
    CARGO_ENCODED_RUSTFLAGS=$(printf '%s\x1f' -Ctarget-feature=+crt-static)-Clink-arg=$target/package/names.o \
        cargo build --release --locked -p pgcapture-node --target "$triple" >&2
    program=$target/$triple/release/pgcapture
    if LC_ALL=C readelf -d "$program" | grep -q NEEDED; then
        fail 1 "$program still needs shared libraries" "readelf -d $program"
    fi

    cp -r "$program" LICENSE README.md ARCHITECTURE.md CHANGELOG.md docs "$target/package/$name/"
    tar -C "$target/package" --owner=0 --group=0 -czf "$place/$name.tar.gz" "$name"
    say "$(du -h "$place/$name.tar.gz" | cut -f1) for any Linux on $machine: unpack it and run $name/pgcapture"
    printf '%s\n' "$place/$name.tar.gz"
}
