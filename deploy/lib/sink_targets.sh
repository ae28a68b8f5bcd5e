# shellcheck shell=bash
#
# Downloads the servers that the sinks' tests write to, and the clients that read them back, into the user's cache.
# deploy/harness/src/targets.rs finds them through the exported variables. A test is skipped if its variable is not set.

sink_cache=${XDG_CACHE_HOME:-$HOME/.cache}/pgcapture

install_sink_targets() {
    local weed=$sink_cache/seaweedfs-4.18
    install_kafka_and_python
    if [[ -x $weed/bin/weed ]] || (conda_install "$weed" seaweedfs=4.18); then
        export PGCAPTURE_WEED=$weed/bin/weed
    else
        say "SeaweedFS is unavailable: skipping the tests that need S3"
    fi
}

# install_sink_benchmarks: installs the servers of `pgcapture bench sink`, and Debezium as its baseline.
install_sink_benchmarks() {
    local debezium
    debezium=$sink_cache/debezium-$(cksum <deploy/peers/pom.xml | cut -d' ' -f1)
    install_kafka_and_python
    if (install_jars "Debezium and Kafka Connect (45 MB)" deploy/peers/pom.xml "$debezium"); then
        export PGCAPTURE_DEBEZIUM_JARS=$debezium
    else
        say "Debezium is unavailable: the results for Kafka will have no baseline"
    fi
}

install_kafka_and_python() {
    local python=$sink_cache/sink-python-$python_needed kafka
    kafka=$sink_cache/kafka-$(cksum <deploy/harness/kafka/pom.xml | cut -d' ' -f1)
    # Use subshells, so that `fail` does not exit the whole script.
    if (install_sink_python "$python"); then
        export PGCAPTURE_SINK_PYTHON=$python/bin/python
    else
        say "the Python packages for the sinks are unavailable: skipping the tests that need them"
    fi
    if (install_jars "Kafka (45 MB)" deploy/harness/kafka/pom.xml "$kafka"); then
        export PGCAPTURE_KAFKA_LIBS=$kafka
    else
        say "Kafka is unavailable: skipping the tests that need it"
    fi
}

# install_sink_python DIRECTORY
install_sink_python() {
    use_python &&
        python3 -m venv "$1" &&
        "$1/bin/pip" install -q --disable-pip-version-check -r deploy/harness/python/requirements.txt
}

# install_jars TITLE POM DIRECTORY: downloads elsewhere and then renames, so that DIRECTORY is never incomplete.
install_jars() {
    local place=$3.unpacking$$
    install_java "$3" || return
    [[ ! -d $3 ]] || return 0
    say "downloading $1"
    mvn -q -B -f "$2" dependency:copy-dependencies "-DoutputDirectory=$place" >&2 && mv "$place" "$3"
}
