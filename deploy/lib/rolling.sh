# shellcheck shell=bash
#
# Tests a rolling upgrade of three nodes, under load, from the last release to the current build.

# build_last_release: builds and caches the last commit in node/fixtures/released/RELEASES. Prints the binary's path.
build_last_release() {
    local version commit place
    read -r version commit < <(tail -n 1 node/fixtures/released/RELEASES)
    place=$target/releases/$version
    if [[ ! -x $place/pgcapture ]]; then
        git cat-file -e "$commit^{commit}" ||
            fail 1 "this checkout does not have commit $commit of release $version" \
                "git fetch --unshallow, or set PGCAPTURE_OLD to that release's binary"
        say "building pgcapture $version (takes a few minutes)"
        mkdir -p "$place/source"
        git archive "$commit" | tar -x -C "$place/source"
        CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 cargo build --manifest-path "$place/source/Cargo.toml" \
            --target-dir "$place/build" --locked -p pgcapture-node >&2
        install -m 755 "$place/build/debug/pgcapture" "$place/pgcapture"
        rm -rf "$place/source" "$place/build"
    fi
    printf '%s\n' "$place/pgcapture"
}

rolling_upgrade() {
    local old
    install_missing
    old=${PGCAPTURE_OLD:-$(build_last_release)}
    # Resolve a relative path against the caller's directory, which the script has left.
    [[ $old == /* ]] || old=$OLDPWD/$old
    say "upgrading from $("$old" --version)"
    PGCAPTURE_OLD=$old cargo test --locked -p pgcapture-node --test nodes -- --ignored released::rolling
}
