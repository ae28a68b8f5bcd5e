# shellcheck shell=bash
#
# Installs missing test dependencies from conda-forge, each into its own directory. Requires micromamba,
# mamba or conda.

# conda_program: prints the path of the first available conda client.
conda_program() {
    local program
    for program in micromamba mamba conda; do
        if command -v "$program"; then return 0; fi
    done
    return 1
}

# conda_install DIRECTORY PACKAGE=VERSION…
conda_install() {
    local program
    program=$(conda_program) ||
        fail 1 "cannot download ${*:2}: micromamba, mamba or conda is required" \
            "install one: https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"
    "$program" create -q -y -p "$1" --override-channels -c conda-forge "${@:2}" >&2 ||
        fail 1 "could not download ${*:2} from conda-forge" "check the network or the settings of $program"
}
