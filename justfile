# Shortcuts for deploy/quickstart and cargo. Run `just` without arguments to list them.

_default:
    @just --list

# Run all CI checks against the system's PostgreSQL. Changes no source files.
verify:
    deploy/quickstart test

# Apply clippy's automatic fixes and format the code.
fix:
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
    cargo fmt --all

# Run the tests without the slow checks; `just test --pg 14,18` adds other PostgreSQL versions.
test *options:
    deploy/quickstart test --fast {{options}}

# Build the last release and test a rolling upgrade from it.
rolling:
    deploy/quickstart rolling

# Run a benchmark and its baseline; `just bench help` lists the benchmarks.
bench kind="capture" *options:
    deploy/quickstart bench {{kind}} {{options}}

# Run a benchmark under perf: print the hottest functions and write flame graphs to target/profile.
[positional-arguments]
profile *words:
    deploy/profile "$@"

# Find the highest rate that each reader, including Debezium, sustains for a minute. Needs 12 GB in /dev/shm.
sustained *options:
    cargo build --profile dist -p pgcapture-node
    deploy/peers/build | TMPDIR=/dev/shm xargs -d '\n' target/dist/pgcapture bench capture --mode sustained --data target {{options}}

# Kill the node under load and compare the stream with what was committed.
chaos *options:
    cargo build --release -p pgcapture-node
    cargo run --release -p pgcapture-chaos-tests --example pgcapture-chaos -- {{options}}

# Start a temporary cluster with a sample shop database.
up *options:
    deploy/quickstart run {{options}}

# Regenerate docs/reference from the binary.
reference:
    for page in config cli errors metrics; do \
        cargo run -q -p pgcapture-node -- explain --reference $page > docs/reference/$page.md; done
