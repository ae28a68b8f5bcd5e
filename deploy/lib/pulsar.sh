# shellcheck shell=bash
#
# Downloads Apache Pulsar with Maven, for the tests and for `run --pulsar`. deploy/harness/src/pulsar.rs starts it.
# The 250 MB distribution is unpacked into the user's cache, which all checkouts and CI runs share.

pulsar_version=4.0.8
pulsar_sha256=35c7d064c9e0928edbf2e708989faba0379662f98aa84ce0d4190c59efb6765e

# install_pulsar: installs Pulsar and Java if they are missing, and exports Pulsar's location for the tests.
# On failure, prints the reason and returns 1.
install_pulsar() {
    local home=${PGCAPTURE_PULSAR_HOME:-${XDG_CACHE_HOME:-$HOME/.cache}/pgcapture/apache-pulsar-$pulsar_version}
    # Use a subshell, so that `fail` does not exit the whole script.
    (
        install_java "$home"
        if [[ ! -d $home ]]; then fetch_pulsar "$home"; fi
    ) || return 1
    # A test that cannot find Pulsar now fails instead of being skipped.
    export PGCAPTURE_PULSAR_HOME=$home PGCAPTURE_PULSAR_REQUIRED=1
    say "using Apache Pulsar in $home"
}

# use_pulsar_class_archive: lets Pulsar's programs map their classes from an archive, which makes them start with less
# CPU time. The first test run on a machine lists the classes, and the second creates the archive.
use_pulsar_class_archive() {
    local java=${JAVA_HOME:+$JAVA_HOME/bin/}java key place list
    key=$({ "$java" -version 2>&1 && ls -l "$PGCAPTURE_PULSAR_HOME"/lib/*; } | cksum | cut -d' ' -f1)
    place=${XDG_CACHE_HOME:-$HOME/.cache}/pgcapture/pulsar-classes-$key
    mkdir -p "$place"
    if [[ ! -e $place/archive ]] && compgen -G "$place/*.list" >/dev/null; then
        # The last line of a killed program may be incomplete. The IDs hold only within one list.
        for list in "$place"/*.list; do sed '$d; / source: /d; s/ id: .*//' "$list"; done | awk '!seen[$0]++' >"$place/all"
        rm "$place"/*.list
        if "$java" -Xshare:dump -XX:+UseSerialGC "-XX:SharedClassListFile=$place/all" \
            "-XX:SharedArchiveFile=$place/partial" -cp "$PGCAPTURE_PULSAR_HOME/lib/*" >"$place/log" 2>&1; then
            mv "$place/partial" "$place/archive"
        else
            say "cannot archive Pulsar's classes, so the tests take longer; see $place/log"
        fi
    fi
    if [[ -e $place/archive ]]; then
        export PGCAPTURE_PULSAR_JAVA_OPTION=-XX:SharedArchiveFile=$place/archive
    else
        export PGCAPTURE_PULSAR_JAVA_OPTION=-XX:DumpLoadedClassList=$place/%p.list
    fi
}

# has_java: succeeds if the installed Java is new enough for Pulsar.
has_java() {
    local said
    said=$("${JAVA_HOME:+$JAVA_HOME/bin/}java" -version 2>&1) || return 1
    [[ $said =~ version\ \"([0-9]+) ]] && ((BASH_REMATCH[1] >= 17))
}

# install_java PULSAR_HOME: installs Java if needed, and also Maven if Pulsar must be downloaded.
install_java() {
    local packages=()
    has_java || packages+=(default-jre-headless)
    [[ -d $1 ]] || command -v mvn >/dev/null || packages+=(maven)
    if ((${#packages[@]} == 0)); then return 0; fi
    has_apt || fail 1 "Apache Pulsar needs Java 17 or newer, and downloading it needs Maven" \
        "install them with your package manager"
    apt_install "${packages[@]}"
    has_java || fail 1 "Java 17 or newer was not found after installation" "install it and set JAVA_HOME"
}

# fetch_pulsar DIRECTORY: unpacks elsewhere and then renames, so that DIRECTORY is never incomplete.
fetch_pulsar() {
    local place=$1.unpacking$$ code=0
    say "downloading Apache Pulsar $pulsar_version (250 MB)"
    unpack_pulsar "$place" && mv "$place/apache-pulsar-$pulsar_version" "$1" || code=1
    rm -rf "$place"
    ((code == 0)) || fail 1 "could not download Apache Pulsar $pulsar_version" \
        "check the network or Maven's settings, or set PGCAPTURE_PULSAR_HOME to an unpacked distribution"
}

# unpack_pulsar DIRECTORY
unpack_pulsar() {
    local archive=$1/pulsar-server-distribution-$pulsar_version-bin.tar.gz
    mkdir -p "$1" &&
        mvn -q -B dependency:copy "-DoutputDirectory=$1" \
            "-Dartifact=org.apache.pulsar:pulsar-server-distribution:$pulsar_version:tar.gz:bin" >&2 &&
        sha256sum --quiet -c <<<"$pulsar_sha256  $archive" >&2 &&
        tar -xzf "$archive" --no-same-owner -C "$1"
}
