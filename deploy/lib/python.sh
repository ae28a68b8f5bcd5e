# shellcheck shell=bash
#
# Finds or downloads the Python that the tests and the benchmarks need.

python_needed=$(<.python-version)

# has_python: succeeds if python3 is new enough and can create virtual environments.
has_python() {
    python3 -c "import ensurepip, sys; sys.exit(sys.version_info < (${python_needed/./, }))" 2>/dev/null
}

# use_python: puts Python from conda-forge first on PATH, unless the installed one is suitable.
use_python() {
    local directory=${XDG_CACHE_HOME:-$HOME/.cache}/pgcapture/python-$python_needed
    if has_python; then return 0; fi
    if [[ ! -x $directory/bin/python3 ]]; then
        conda_program >/dev/null ||
            fail 1 "Python $python_needed or newer, with its venv module, was not found as python3" \
                "install it and put it first on PATH, or install micromamba to download it"
        conda_install "$directory" "python=$python_needed"
    fi
    export PATH=$directory/bin:$PATH
}
