# shellcheck shell=bash
#
# Tests the Debian package, the image and the Compose files in a clean Debian root. The root is kept in the user's
# cache. Servers run in their own network and PID namespaces, so they use the default ports and none is left behind.

package_cache=${XDG_CACHE_HOME:-$HOME/.cache}/pgcapture

# Sets `clean_root` and `compose`. Each stays empty if its tests cannot run on this machine.
install_package_test_tools() {
    local packages=() tool
    clean_root="" compose=""
    if ! grep -qsx ID=debian /etc/os-release || ! unshare --mount --net --pid --fork true 2>/dev/null; then return; fi
    for tool in dh:debhelper lintian:lintian systemd-analyze:systemd mmdebstrap:mmdebstrap bwrap:bubblewrap \
        buildah:buildah ip:iproute2; do
        command -v "${tool%:*}" >/dev/null || packages+=("${tool#*:}")
    done
    if ((${#packages[@]} > 0)); then apt_install "${packages[@]}"; fi
    clean_root=$(fetch_clean_root)
    if conda_program >/dev/null; then
        compose=$package_cache/docker-compose/bin/docker-compose
        [[ -x $compose ]] || conda_install "$package_cache/docker-compose" docker-compose
    fi
}

# Prints the path of a minimal root of this machine's Debian release. The packages that docs/install.md installs are
# downloaded into it, but not installed.
fetch_clean_root() {
    local suite place settings downloads='apt-get clean &&
        apt-get install -qq --download-only --install-recommends adduser ca-certificates postgresql-client procps &&
        apt-get install -qq --download-only --no-install-recommends postgresql prometheus'
    suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    place=$package_cache/debian-$suite-$(cksum <<<"$downloads" | cut -d' ' -f1)
    if [[ ! -d $place ]]; then
        say "downloading a Debian $suite root (200 MB)"
        mkdir -p "$package_cache"
        settings=$(apt-config dump | sed -nE '/^Acquire::(Check-|https?::Proxy)/p')
        mmdebstrap --quiet --variant=apt --skip=cleanup/apt --aptopt="${settings:-// No settings.}" \
            --chrooted-customize-hook="$downloads" "$suite" "$place.unpacking$$" >&2
        mv "$place.unpacking$$" "$place"
    fi
    printf '%s\n' "$place"
}

check_package_scripts() {
    shellcheck deploy/debian/{postinst,prerm,postrm,pgcapture.init} deploy/compose/*.sh deploy/tests/packages/*.sh
}

# package_tests BINARY
package_tests() {
    local scratch=$target/quickstart/package-tests
    check_package_scripts
    check_pgo_workloads "$1"
    if [[ -z ${clean_root:-} ]]; then
        skip_check "packages: the tests need Debian, and root with the right to create namespaces"
        return
    fi
    rm -rf "$scratch"
    mkdir -p "$scratch"
    # Without its symbols, a debug binary takes far less time to pack and to inspect.
    strip -o "$scratch/pgcapture" "$1"
    test_debian_package
    test_image
    rm -rf "$scratch"
}

# package_quietly OPTIONS…: packages the binary under test, and prints the tools' output only on a failure.
package_quietly() {
    # `package … ||` would disable `set -e` inside the function.
    package "$@" --binary "$scratch/pgcapture" "$scratch" >"$scratch/build.log" 2>&1 &
    wait $! || fail 1 "packaging failed: $(tail -n 20 "$scratch/build.log")" "fix the error above"
}

test_debian_package() {
    local deb exempt=() machine=$scratch/debian unit=/lib/systemd/system/pgcapture.service
    DPKG_DEB_COMPRESSOR_TYPE=gzip DPKG_DEB_COMPRESSOR_LEVEL=1 package_quietly --format deb
    deb=$(echo "$scratch"/pgcapture_*.deb)
    # Only debug builds have a fixed address (node/build.rs).
    if [[ $profile == debug ]]; then exempt=(--suppress-tags hardening-no-pie); fi
    lintian --fail-on error,warning --allow-root "${exempt[@]}" "$deb"

    dpkg-deb --extract "$deb" "$scratch/files"
    [[ -e $scratch/files$unit ]] || unit=/usr$unit
    systemd-analyze verify --root="$scratch/files" --recursive-errors=no --man=no "$scratch/files$unit"
    systemd-analyze security --offline=true --threshold=16 "$scratch/files$unit" | tail -n 1

    cp -a "$clean_root" "$machine"
    cp "$deb" docs/install.md deploy/tests/packages/lifecycle.sh "$machine/srv/"
    bwrap --bind "$machine" / --proc /proc --dev /dev --perms 1777 --tmpfs /dev/shm --chdir /srv \
        --unshare-pid --unshare-net --unshare-ipc --die-with-parent \
        --clearenv --setenv PATH /usr/sbin:/usr/bin:/sbin:/bin bash lifecycle.sh
}

test_image() (
    local container kafka=${PGCAPTURE_SINK_PYTHON:+${PGCAPTURE_KAFKA_LIBS:-}}
    printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/images"\nrunroot = "%s/images-run"\n' "$scratch" "$scratch" \
        >"$scratch/storage.conf"
    export CONTAINERS_STORAGE_CONF=$scratch/storage.conf BUILDAH_ISOLATION=chroot PGCAPTURE_IMAGE_BUILDER=buildah
    container=$(buildah from scratch)
    buildah add --quiet "$container" "$clean_root" /
    buildah commit --quiet --rm "$container" localhost/base >/dev/null
    # The distribution's own version of pg_dump needs no further repository.
    package_quietly --format image --base localhost/base --postgres-major "$(clean_root_postgres_major)"
    buildah inspect --type image localhost/pgcapture >"$scratch/image.json"
    container=$(buildah from --pull-never localhost/pgcapture)
    if [[ -z $compose ]]; then skip_check "Compose files: install micromamba to download docker-compose"; fi
    if [[ -z $kafka ]]; then skip_check "deploy/compose/kafka.yaml: Kafka is unavailable"; fi
    unshare --mount --net --pid --fork --kill-child --mount-proc \
        python3 -B deploy/tests/packages/containers.py --scratch "$scratch/containers" \
        --image-root "$(buildah mount "$container")" --image-json "$scratch/image.json" --compose "$compose" \
        --postgres-bin "${PGCAPTURE_PG_NEWER_BIN:-$(postgres_bin)}" --kafka-libs "$kafka"
)

clean_root_postgres_major() {
    find "$clean_root/var/cache/apt/archives" -name 'postgresql-client-[0-9]*' | sed -E 's/.*client-([0-9]+)_.*/\1/'
}
