# shellcheck shell=bash
#
# Builds an archive, a Debian package or a container image for this machine's CPU architecture.
#
# The archive and the image have a statically linked binary, which does not depend on the system's C library. It
# resolves host names only through /etc/hosts and DNS (names.c). The Debian package uses the system's libraries, so
# that it gets their security updates.

manual=(README.md ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md docs)

# package [OPTIONS] [DIRECTORY]: builds one package, and prints its path or the image's name.
package() {
    local place=$target/package format=archive program="" tag="" image_options=() version stage
    while (($# > 0)); do
        case $1 in
            --*=*) set -- "${1%%=*}" "${1#*=}" "${@:2}"; continue ;;
            --format | --binary | --tag | --base | --postgres-major)
                [[ -n ${2:-} ]] || fail 2 "$1 needs a value" "deploy/quickstart help" ;;&
            --format) format=$2; shift ;;
            --binary) program=$(from_caller "$2"); shift ;;
            --tag) tag=$2; shift ;;
            --base) image_options+=(--build-arg "BASE=$2"); shift ;;
            --postgres-major) image_options+=(--build-arg "POSTGRES_MAJOR=$2"); shift ;;
            -*) fail 2 "unknown option for package: $1" "deploy/quickstart help" ;;
            *) place=$(from_caller "$1") ;;
        esac
        shift
    done
    [[ $format == image || -z $tag${image_options[*]} ]] ||
        fail 2 "--tag, --base and --postgres-major apply only to images" "add --format image"
    # Look for the tools first, because the build takes long.
    case $format in
        archive) ;;
        deb) install_debian_tools ;;
        image) image_builder >/dev/null || apt_install buildah ;;
        *) fail 2 "unknown format \"$format\"" "use archive, deb or image" ;;
    esac
    if [[ -z $program && $format == deb ]]; then program=$(build_dynamic); fi
    if [[ -z $program ]]; then program=$(build_static); fi
    version=$(program_version "$program")

    mkdir -p "$target/package" "$place"
    stage=$target/package/stage-$format
    rm -rf "$stage"
    mkdir "$stage"
    "package_$format"
    rm -rf "$stage"
}

# from_caller PATH: resolves a relative path against the caller's directory, which the script has left.
from_caller() {
    if [[ $1 == /* ]]; then printf '%s\n' "$1"; else printf '%s\n' "$OLDPWD/$1"; fi
}

program_version() {
    local line
    line=$("$1" --version 2>/dev/null </dev/null) || true
    [[ $line =~ ^pgcapture\ ([0-9][0-9A-Za-z.-]*) ]] ||
        fail 2 "$1 is not a pgcapture binary that runs on this machine" "check the output of: $1 --version"
    printf '%s\n' "${BASH_REMATCH[1]}"
}

is_static() {
    [[ $(LC_ALL=C readelf -d "$1") != *NEEDED* ]]
}

prepare_dist_build() {
    local packages
    check_rust
    [[ $(uname -s) == Linux ]] || fail 1 "this is not Linux" "run it on Linux, on the target CPU architecture"
    mapfile -t packages < <(missing_build_packages)
    if ((${#packages[@]} > 0)); then apt_install "${packages[@]}"; fi
    say "building pgcapture (fully optimised, so it takes longer than a release build)"
}

build_dynamic() {
    prepare_dist_build
    cargo build --profile dist --locked -p pgcapture-node >&2
    printf '%s\n' "$target/dist/pgcapture"
}

# build_for_host RUSTFLAG…: builds the dist profile with these flags, and prints the binary's path.
build_for_host() {
    local triple IFS=$'\x1f'
    triple=$(rustc -vV | sed -n 's/^host: //p')
    # With an explicit --target, the flags do not apply to build scripts and proc macros.
    CARGO_ENCODED_RUSTFLAGS="$*" cargo build --profile dist --locked -p pgcapture-node --target "$triple" >&2
    printf '%s\n' "$target/$triple/dist/pgcapture"
}

build_static() {
    local built
    prepare_dist_build
    mkdir -p "$target/package"
    cc -O2 -c deploy/lib/names.c -o "$target/package/names.o"
    built=$(OPENSSL_STATIC=1 LIBZ_SYS_STATIC=1 \
        build_for_host -Ctarget-feature=+crt-static "-Clink-arg=$target/package/names.o")
    is_static "$built" || fail 1 "$built still needs shared libraries" "readelf -d $built"
    printf '%s\n' "$built"
}

# The functions package_FORMAT read the variables of `package`.

package_archive() {
    local name systems="any Linux"
    name=pgcapture-$version-linux-$(uname -m)
    is_static "$program" || systems="systems with this machine's shared libraries"
    mkdir "$stage/$name"
    install "$program" "$stage/$name/pgcapture"
    cp -r LICENSE "${manual[@]}" "$stage/$name/"
    tar -C "$stage" --owner=0 --group=0 -czf "$place/$name.tar.gz" "$name"
    say "$(du -h "$place/$name.tar.gz" | cut -f1) for $systems on $(uname -m): unpack it and run $name/pgcapture"
    printf '%s\n' "$place/$name.tar.gz"
}

install_debian_tools() {
    command -v dh >/dev/null || apt_install debhelper
}

package_deb() {
    local tree=$stage/pgcapture time release file
    time=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
    # A tilde sorts before the release. The time makes apt see each later development build as an upgrade.
    release=${version//-/\~}
    if [[ $version == *-dev ]]; then release+=$(date -u -d "@$time" +%Y%m%d%H%M%S); fi

    mkdir "$tree"
    install "$program" "$tree/pgcapture"
    cp -r deploy/debian deploy/prometheus/alerts.yml deploy/grafana/pgcapture.json "${manual[@]}" "$tree/"
    printf 'pgcapture (%s-1) unstable; urgency=medium\n\n  * %s\n\n -- %s  %s\n' "$release" \
        "Package of pgcapture $version. The upstream changelog lists the changes." \
        "$(sed -n 's/^Maintainer: //p' deploy/debian/control)" "$(date -u -R -d "@$time")" >"$tree/debian/changelog"
    # Nothing is compiled here, so build-essential is not required.
    (cd "$tree" && dpkg-buildpackage --build=binary --no-sign --no-check-builddeps) >&2
    file=pgcapture_$release-1_$(dpkg --print-architecture).deb
    mv "$stage/$file" "$place/"
    say "install it with: apt-get install $place/$file"
    printf '%s\n' "$place/$file"
}

# image_builder: prints the program that builds images, or returns 1 if there is none.
image_builder() {
    local builder
    for builder in ${PGCAPTURE_IMAGE_BUILDER:-docker podman buildah}; do
        # Docker's client may be installed without an engine.
        if "$builder" info >/dev/null 2>&1; then
            printf '%s\n' "$builder"
            return 0
        fi
    done
    return 1
}

package_image() {
    local builder
    builder=$(image_builder) ||
        fail 1 "neither docker, podman nor buildah works" "read the output of \`docker info\` or \`buildah info\`"
    tag=${tag:-localhost/pgcapture:latest}
    install "$program" "$stage/pgcapture"
    # The image's user must be able to read these files, whatever the umask of the checkout is.
    install -m 644 deploy/container/* LICENSE "$stage/"
    "$builder" build --file "$stage/Containerfile" --tag "$tag" --build-arg "VERSION=$version" \
        "${image_options[@]}" "$stage" >&2
    say "$builder has stored the image $tag"
    printf '%s\n' "$tag"
}
