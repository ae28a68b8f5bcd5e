# Thin names for what deploy/quickstart and cargo do. `just` alone lists them.

_default:
    @just --list

# Everything that CI checks, on the system's PostgreSQL. Writes nothing but the build directory.
verify:
    deploy/quickstart test

# Format, and apply what clippy can repair by itself.
fix:
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
    cargo fmt --all

# The tests alone; `just test --pg 14,18` adds other majors.
test *options:
    deploy/quickstart test --fast {{options}}

# Build the last release and test a rolling upgrade from it.
rolling:
    deploy/quickstart rolling

# Measure, with the peer beside it: `just bench help` lists what.
bench kind="capture" *options:
    cargo run --release -p pgcapture-node -- bench {{kind}} {{options}}

# The same under perf: flame graphs in target/profile, and the dearest places.
[positional-arguments]
profile *words:
    deploy/profile "$@"

# The highest rate that each reader keeps up with for a minute, Debezium too; PostgreSQL's files take 12 GB of memory.
sustained *options:
    cargo build --release -p pgcapture-node
    deploy/peers/build | TMPDIR=/dev/shm xargs -d '\n' target/release/pgcapture bench capture --mode sustained --data target {{options}}

# Kill the node under load and compare the stream with what was committed.
chaos *options:
    cargo build --release -p pgcapture-node
    cargo run --release -p pgcapture-chaos-tests --example pgcapture-chaos -- {{options}}

# A throw-away cluster with a sample shop.
up *options:
    deploy/quickstart run {{options}}

# Write docs/reference anew, as the program prints it.
reference:
    for page in config cli errors metrics; do \
        cargo run -q -p pgcapture-node -- explain --reference $page > docs/reference/$page.md; done
