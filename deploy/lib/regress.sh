# shellcheck shell=bash
#
# PostgreSQL's own regression SQL, for the test that runs it on a source with a replica following. It is taken from
# the system's source package and unpacked once into the user's cache; the system's own lists of packages stay as they are.

# install_regression_sql: makes sure that the SQL of the major under test is there, and tells the tests; else returns
# 1, and the messages above say why.
install_regression_sql() {
    local major home=${PGCAPTURE_REGRESS_HOME:-${XDG_CACHE_HOME:-$HOME/.cache}/pgcapture/regress} place code=0
    major=$(postgres_major "$PGCAPTURE_PG_BIN")
    if [[ ! -d $home/$major ]]; then
        has_apt || return 1
        command -v bzip2 >/dev/null || (apt_install bzip2) || return 1
        say "fetching the source package postgresql-$major (25 MB)"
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
    # A mirror may lack the newest one; the SQL of any minor version will do.
    for version in $(apt-cache "${apt[@]}" showsrc "postgresql-$1" | sed -n 's/^Version: //p'); do
        if (cd "$2" && apt-get "${apt[@]}" -qq source --download-only "postgresql-$1=$version" >&2); then break; fi
    done
    tar -xf "$2"/postgresql-*.orig.tar.bz2 --no-same-owner -C "$2" --strip-components=3 --wildcards \
        '*/src/test/regress/sql' '*/src/test/regress/data' '*/src/test/regress/parallel_schedule'
}
