# shellcheck shell=bash
#
# Linters and type checkers for languages other than Rust.

# source_files PATTERN: prints the files whose name matches, except generated files and those in lint-exempt.txt.
source_files() {
    find . \( -path "./${target#"$root"/}" -o -name target -o -name .git -o -name .venv -o -name node_modules -o -name pb \) \
        -prune -o -type f -name "$1" -print |
        awk 'NR == FNR { exempt["./" $0]; next } !($0 in exempt) { print substr($0, 3) }' deploy/lib/lint-exempt.txt - |
        sort
}

# Runs before `install_test_tools`, and also with --fast.
check_scripts() {
    command -v shellcheck >/dev/null || apt_install shellcheck
    local script
    for script in deploy/quickstart deploy/lib/*.sh deploy/peers/build deploy/profile .ci/run; do
        bash -n "$script"
    done
    shellcheck -x deploy/quickstart deploy/peers/build deploy/profile .ci/run
}

# Lints and type-checks the Python files. The example consumer is checked against the generated protobuf types.
check_python() {
    local example=client/examples/python place=$target/quickstart/python version=--target-version=py${python_needed/./} others
    python3 -m venv "$place"
    "$place/bin/pip" install -q --disable-pip-version-check -r "$example/requirements.txt" \
        mypy==2.5.0 ruff==0.17.8 sqlfluff==4.6.1 types-grpcio==1.86.1.20261226 types-protobuf==7.37.0.20261227
    mkdir -p "$place/contract"
    "$place/bin/python" -m grpc_tools.protoc -I proto/proto \
        --python_out="$place/contract" --pyi_out="$place/contract" --grpc_python_out="$place/contract" pgcapture.proto
    "$place/bin/ruff" check --no-cache "$version" --config "src = ['$place/contract']" "$example"
    # Ignore errors in the generated code, which has no type annotations for services.
    printf '[mypy]\n[mypy-pgcapture_pb2,pgcapture_pb2_grpc]\nignore_errors = True\n' >"$place/mypy.ini"
    MYPYPATH=$place/contract "$place/bin/mypy" --config-file "$place/mypy.ini" --cache-dir "$place/cache" \
        --strict --untyped-calls-exclude pgcapture_pb2_grpc "$example"
    mapfile -t others < <(
        source_files '*.py' | grep -v -e "^$example/" -e ^client/python/ -e '^deploy/tests/\(operations\|console\)/'
    )
    "$place/bin/ruff" check --no-cache "$version" "${others[@]}"
    "$place/bin/mypy" --cache-dir "$place/cache" --strict --python-executable "${PGCAPTURE_SINK_PYTHON:-python3}" \
        "${others[@]}"
}

# Installs the Python client, which generates its protobuf code, and checks it. Must run after check_python, which
# creates the venv.
check_python_client() (
    local place
    place=$(realpath "$target/quickstart/python")
    cd client/python || exit
    "$place/bin/pip" install -q --disable-pip-version-check -r tests/requirements.txt .
    "$place/bin/ruff" check --no-cache
    "$place/bin/ruff" format --no-cache --check
    "$place/bin/mypy" --cache-dir "$place/client-cache"
)

# Lints the SQL files that are not in .sqlfluffignore. Must run after check_python, which installs sqlfluff.
check_sql() {
    local place=$target/quickstart/python directories
    mapfile -t directories < <(source_files '*.sql' | cut -d/ -f1 | uniq)
    "$place/bin/sqlfluff" lint --disable-progress-bar "${directories[@]}"
}

# Lints the Protocol Buffers files that buf.yaml does not exempt.
check_proto() {
    local buf=$target/quickstart/buf/bin/buf outside
    outside=$(source_files '*.proto' | sed '\|^proto/proto/|d')
    [[ -z $outside ]] || fail 1 "buf does not check $outside" "move it to proto/proto"
    if [[ ! -x $buf ]] && conda_program >/dev/null; then conda_install "${buf%/bin/buf}" buf=1.66.0; fi
    if [[ -x $buf ]] || buf=$(command -v buf); then
        "$buf" lint
    else
        skip_check "Protocol Buffers: install buf, or micromamba to download it"
    fi
}

# Checks the Go files in a copy, because the example needs generated code.
check_go() {
    local place=$target/quickstart/go-vet file directory unformatted
    rm -rf "$place"
    while read -r file; do
        mkdir -p "$place/$(dirname "$file")"
        cp "$file" "$place/$file"
    done < <(source_files '*.go' && source_files go.mod && source_files go.sum)
    unformatted=$(cd "$place" && gofmt -l .)
    [[ -z $unformatted ]] || fail 1 "$unformatted is not formatted" "gofmt -w $unformatted"
    (
        cd "$place/client/examples/go" || exit
        protoc --plugin="$(go tool -n protoc-gen-go)" --plugin="$(go tool -n protoc-gen-go-grpc)" \
            -I "$root/proto/proto" --go_out=. --go_opt=module=pgcapture \
            --go-grpc_out=. --go-grpc_opt=module=pgcapture pgcapture.proto
    )
    while read -r directory; do
        go -C "$place/$directory" vet .
    done < <(source_files '*.go' | xargs -n 1 dirname | sort -u)
}

# Compiles new C and Java files with all warnings.
check_other_languages() {
    local file
    while read -r file; do
        cc -std=c23 -fsyntax-only -Wall -Wextra -Werror "$file"
    done < <(source_files '*.c')
    while read -r file; do
        javac --release 25 -Xlint:all -Werror -proc:none -sourcepath "$(dirname "$file")" -d "$target/quickstart/java" "$file"
    done < <(source_files '*.java')
}
