# shellcheck shell=bash
#
# Linters and type checkers for languages other than Rust.

check_scripts() {
    local script unformatted
    for script in deploy/quickstart deploy/lib/*.sh deploy/peers/build deploy/profile .ci/run; do
        bash -n "$script"
    done
    shellcheck -x deploy/quickstart deploy/peers/build deploy/profile .ci/run
    # Type checks need the libraries, so deploy/peers/build checks the Java code and a test checks the Go example.
    if command -v gofmt >/dev/null; then
        unformatted=$(gofmt -l client/examples/go)
        [[ -z $unformatted ]] || fail 1 "$unformatted is not formatted" "gofmt -w $unformatted"
    fi
}

# Lints the Python example consumer and type-checks it against the generated protobuf types.
check_python() {
    local example=client/examples/python place=$target/quickstart/python
    python3 -m venv "$place"
    "$place/bin/pip" install -q --disable-pip-version-check -r "$example/requirements.txt" \
        mypy==2.5.0 ruff==0.17.8 types-grpcio==1.85.0.20261028 types-protobuf==7.37.0.20261218
    mkdir -p "$place/contract"
    "$place/bin/python" -m grpc_tools.protoc -I proto/proto \
        --python_out="$place/contract" --pyi_out="$place/contract" --grpc_python_out="$place/contract" pgcapture.proto
    "$place/bin/ruff" check --no-cache --config "src = ['$place/contract']" "$example"
    # Ignore errors in the generated code, which has no type annotations for services.
    printf '[mypy]\n[mypy-pgcapture_pb2,pgcapture_pb2_grpc]\nignore_errors = True\n' >"$place/mypy.ini"
    MYPYPATH=$place/contract "$place/bin/mypy" --config-file "$place/mypy.ini" --cache-dir "$place/cache" \
        --strict --untyped-calls-exclude pgcapture_pb2_grpc "$example"
}

# Lints the SQL files that are not in .sqlfluffignore. Must run after check_python, which creates the venv.
check_sql() {
    local place=$target/quickstart/python
    "$place/bin/pip" install -q --disable-pip-version-check sqlfluff==4.5.0
    "$place/bin/sqlfluff" lint --disable-progress-bar actors chaos-tests deploy node
}
