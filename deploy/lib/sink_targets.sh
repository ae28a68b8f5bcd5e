# shellcheck shell=bash
#
# Downloads the servers that the sinks' tests write to, and the clients that read them back, into the user's cache.
# deploy/harness/src/targets.rs finds them through the exported variables. A test is skipped if its variable is not set.

sink_cache=${XDG_CACHE_HOME:-$HOME/.cache}/pgcapture

install_sink_targets() {
    local python=$sink_cache/sink-python kafka weed=$sink_cache/seaweedfs-4.18
    kafka=$sink_cache/kafka-$(cksum <deploy/harness/kafka/pom.xml | cut -d' ' -f1)
    # Use subshells, so that `fail` does not exit the whole script.
    if (install_sink_python "$python"); then
        export PGCAPTURE_SINK_PYTHON=$python/bin/python
    else
        say "the Python packages for the sinks are unavailable: skipping the tests that need them"
    fi
    if (install_java "$kafka" && { [[ -d $kafka ]] || fetch_kafka "$kafka"; }); then
        export PGCAPTURE_KAFKA_LIBS=$kafka
    else
        say "Kafka is unavailable: skipping the tests that need it"
    fi
    if [[ -x $weed/bin/weed ]] || (conda_install "$weed" seaweedfs=4.18); then
        export PGCAPTURE_WEED=$weed/bin/weed
    else
        say "SeaweedFS is unavailable: skipping the tests that need S3"
    fi
}

# install_sink_python DIRECTORY
install_sink_python() {
    python3 -m venv "$1" &&
        "$1/bin/pip" install -q --disable-pip-version-check -r deploy/harness/python/requirements.txt
}

# fetch_kafka DIRECTORY: downloads elsewhere and then renames, so that DIRECTORY is never incomplete.
fetch_kafka() {
    local place=$1.unpacking$$
    say "downloading Kafka (45 MB)"
    mvn -q -B -f deploy/harness/kafka/pom.xml dependency:copy-dependencies "-DoutputDirectory=$place" >&2 &&
        mv "$place" "$1"
}
