# shellcheck shell=bash
#
# Downloads PostgreSQL's regression SQL, for the test that runs it on a source with a logical replica. The SQL comes
# from the distribution's source package and is unpacked into the user's cache. The system's apt lists are not changed.

# install_regression_sql: downloads the SQL for the major version under test unless it is cached, and exports its
# location for the tests. Returns 1 on failure.
install_regression_sql() {
    local major home=${PGCAPTURE_REGRESS_HOME:-${XDG_CACHE_HOME:-$HOME/.cache}/pgcapture/regress} place code=0
    major=$(postgres_major "$PGCAPTURE_PG_BIN")
    if [[ ! -d $home/$major ]]; then
        has_apt || return 1
        command -v bzip2 >/dev/null || (apt_install bzip2) || return 1
        say "downloading the source package postgresql-$major (25 MB)"
        place=$home/unpacking$$
        unpack_regression_sql "$major" "$place" && mv "$place/regress" "$home/$major" || code=1
        rm -rf "$place"
    fi
    export PGCAPTURE_REGRESS_HOME=$home
    return "$code"
}

# unpack_regression_sql MAJOR DIRECTORY
unpack_regression_sql() {
    local file version apt=(-o "Dir::Etc::SourceList=/dev/null" -o "Dir::Etc::SourceParts=$2/parts"
        -o "Dir::State::Lists=$2/lists" -o "Dir::Cache=$2/cache")
    mkdir -p "$2/parts" "$2/lists/partial" "$2/cache" || return
    for file in /etc/apt/sources.list /etc/apt/sources.list.d/{debian,ubuntu,pgdg}.{list,sources}; do
        if [[ -r $file ]]; then
            sed -E 's/^deb /deb-src /; s/^Types:.*/Types: deb-src/' "$file" >"$2/parts/${file##*/}" || return
        fi
    done
    apt-get "${apt[@]}" -qq update >&2 || return
    # A mirror may lack the newest version. The SQL of any minor version works.
    for version in $(apt-cache "${apt[@]}" showsrc "postgresql-$1" | sed -n 's/^Version: //p'); do
        if (cd "$2" && apt-get "${apt[@]}" -qq source --download-only "postgresql-$1=$version" >&2); then break; fi
    done
    tar -xf "$2"/postgresql-*.orig.tar.bz2 --no-same-owner -C "$2" --strip-components=3 --wildcards \
        '*/src/test/regress/sql' '*/src/test/regress/data' '*/src/test/regress/parallel_schedule'
}
