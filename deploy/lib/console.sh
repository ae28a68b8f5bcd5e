# shellcheck shell=bash
#
# Checks the console's script, and tests the console in Chromium (deploy/tests/console).

install_console_tools() {
    local directory=$target/quickstart/nodejs
    if ! command -v chromium-headless-shell >/dev/null && has_apt; then
        (apt_install chromium-headless-shell fonts-dejavu-core) ||
            say "Chromium's headless shell is unavailable: the console tests use chromium, or are skipped"
    fi
    # The version is that of `engines` in node/console/package.json.
    if ! command -v npm >/dev/null || [[ $(node --version) < v26 ]]; then
        if [[ ! -x $directory/bin/node ]]; then conda_install "$directory" nodejs=26; fi
        export PATH=$directory/bin:$PATH
    fi
}

# Works on a copy, so that the packages stay out of the source tree.
check_javascript() (
    local place=$target/quickstart/console outside extension
    for extension in js mjs cjs jsx ts tsx; do
        outside=$(source_files "*.$extension" | sed '\|^node/console/|d')
        [[ -z $outside ]] || fail 1 "no linter checks $outside" "add it to check_javascript in deploy/lib/console.sh"
    done
    mkdir -p "$place"
    rm -rf "$place/assets"
    cp -r node/console/{assets,eslint.config.js,package.json,package-lock.json,tsconfig.json} "$place"
    cd "$place" || exit
    npm ci --silent --ignore-scripts --no-audit --no-fund
    node_modules/.bin/eslint .
    node_modules/.bin/tsc
)

# Must run after check_python_client, which installs the client and pytest.
check_console_tests() (
    local place
    place=$(realpath "$target/quickstart/python")
    cd deploy/tests/console || exit
    "$place/bin/pip" install -q --disable-pip-version-check -r requirements.txt
    "$place/bin/ruff" check --no-cache
    "$place/bin/ruff" format --no-cache --check
    "$place/bin/mypy" --cache-dir "$place/console-cache"
)

console_tests() {
    local code=0 reason
    PGCAPTURE_NODE_MODULES=$target/quickstart/console/node_modules operations_pytest console deploy/tests/console ||
        code=$?
    cat "$logs/operations-console"
    while read -r reason; do
        skip_check "console: $reason"
    done < <(sed -n 's/^SKIPPED [^ ]* [^ ]* //p' "$logs/operations-console" | sort -u)
    return "$code"
}
