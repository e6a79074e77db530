# The checks of this repository. `just` lists them, and `just NAME` runs one. `.ci/install.sh` installs what they need.

set shell := ["bash", "-uo", "pipefail", "-c"]

programs := quote(env('CARGO_TARGET_DIR', 'target') / 'debug')
sim_programs := quote(env('CARGO_TARGET_DIR', 'target') / 'sim')
cargo_with_bugs := 'RUSTC_WORKSPACE_WRAPPER="$PWD/tools/scripts/with-bugs.sh" cargo'

_list:
    @{{ quote(just_executable()) }} --list --unsorted

# Check the formatting of the Rust code
[group('lint')]
fmt:
    cargo fmt --all --check
    cargo fmt --manifest-path tools/fuzz/Cargo.toml --check
    cargo fmt --manifest-path benches/peers/driver/Cargo.toml --check

# Check the links and paths in the documentation
[group('lint')]
links:
    tools/scripts/links.py

# Check the references of settings, commands and metrics against the code. `--write` regenerates their tables
[group('lint')]
references *arguments:
    tools/book/references.py {{ arguments }}

# Build the book, and check its links. Installs mdBook if necessary
[group('lint')]
book directory='target/book':
    tools/book/build.py {{ quote(directory) }}

# Run ShellCheck and Ruff
[group('lint')]
scripts:
    PATH=$PWD/target/tools/bin:$PATH tools/scripts/lint-scripts.sh

# Check the licences and sources of the dependencies
[group('lint')]
dependencies:
    target/tools/bin/cargo-deny --locked check licenses bans sources

# Check the dependencies for security advisories. Downloads the RustSec database from GitHub
[group('lint')]
advisories:
    target/tools/bin/cargo-deny --locked check advisories

# Validate the Compose file, the alerts and the workflows
[group('lint')]
manifests:
    target/tools/bin/python -c 'import sys, yaml; [list(yaml.safe_load_all(open(file))) for file in sys.argv[1:]]' \
        docs/monitoring/alerts.yml tools/package/compose.yaml
    GOBIN=$PWD/target/tools/bin go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12
    target/tools/bin/actionlint .github/workflows/*.yml

# Run Clippy
[group('lint')]
clippy:
    cargo clippy --locked --workspace --all-targets -- -D warnings

# Build the API documentation, and check that the client's has no wire types
[group('lint')]
rustdoc:
    RUSTDOCFLAGS=-Dwarnings cargo doc --locked --workspace --no-deps
    grep -rhoP 'href="[^"]*sequor_(protocol|client)/[^"]*(Request|Response|\.Rpc\w*|\.Batch)\.html' \
        "${CARGO_TARGET_DIR:-target}/doc/sequor_client"; test $? = 1

# Check the dependencies between crates and modules
[group('lint')]
boundaries:
    tools/scripts/boundaries.sh

# Compile the fuzz targets, without libFuzzer
[group('lint')]
fuzz-targets:
    CUSTOM_LIBFUZZER_PATH=/dev/null/libfuzzer.a cargo check --locked --manifest-path tools/fuzz/Cargo.toml

# Build the tests and programs. They contain the injected bugs, with none enabled
[group('test')]
build:
    {{ cargo_with_bugs }} test --locked --workspace --no-run

# Run all tests. A test that cannot run fails
[group('test')]
test *arguments:
    SEQUOR_TEST_ALL=1 {{ cargo_with_bugs }} test --workspace -- --include-ignored {{ arguments }}

# Run only the README's `cargo test`
[group('test')]
first-tier:
    SEQUOR_TEST_ALL=1 {{ cargo_with_bugs }} test --no-fail-fast

# Run the tests that the first tier omits
[group('test')]
second-tier:
    SEQUOR_TEST_ALL=1 {{ cargo_with_bugs }} test --test tests -- --ignored; commands=$?; \
    SEQUOR_TEST_ALL=1 {{ cargo_with_bugs }} test --no-fail-fast --workspace --features sequor/full \
        $(cargo tree --depth 0 | awk '/^sequor/ && !/^sequor-features/ { print "--exclude", $1 }') && exit $commands

# Simulate each fault profile, with `factor` times the default number of seeds
[group('test')]
simulate factor='1' start='0': build
    for profile in swarm:20 loss:8 members:10 busy:2 limits:5 narrow:2 congested:2 transactions:30 space:5; do \
        {{ programs }}/sequor-lab simulate --profile "${profile%:*}" --start {{ start }} \
            --seeds $((${profile#*:} * {{ factor }})) || exit; \
    done

# Check that the simulator finds one injected bug, and shrinks its faults
[group('test')]
injected-bug: build
    SEQUOR_BUG=AckBeforeSync {{ programs }}/sequor-lab simulate --seeds 20 > target/injected-bug.log 2>&1; test $? = 1
    grep 'violates a guarantee' target/injected-bug.log
    grep 'Violation with these faults' target/injected-bug.log

# Run the quickstart, the commands in the documentation, and the library's examples
[group('system')]
examples: build
    {{ programs }}/sequor quickstart
    tools/scripts/readme.sh {{ programs }}
    client/examples/check.py {{ programs }}

# Run the README's program. Run an elected producer and two replicas of the example service under kills
[group('system')]
example-service: build
    client/examples/check.py {{ programs }} --readme --elected --service

# Build and test the Python package
[group('system')]
python: build
    client/python/check.sh {{ programs }}

# Test the web UI in Chromium
[group('system')]
web-ui: build
    tools/gateway/browser/run.sh {{ programs }}

# Run the HTTP clients of docs/http.md
[group('system')]
http-clients +languages='typescript': build
    tools/gateway/clients/run.sh {{ programs }} {{ languages }}

# Run Kafka clients against the gateway
[group('system')]
kafka-clients: build
    benches/system/compat/kafka-clients/run.py --rest 0 {{ programs }} librdkafka kafka-python kafkajs

# Compare the gateway's responses with etcd's
[group('slow')]
etcd-differential: build
    PROGRAMS={{ programs }} benches/system/compat/etcd-differential.sh --operations 2000

# Kill and freeze the processes of jobs
[group('system')]
chaos-jobs: build
    benches/system/chaos/jobs.py --rounds 5 {{ programs }}

# Run a cluster through retention windows. Needs the permission to mount
[group('system')]
aging windows='10': build
    benches/system/aging/run.py --windows {{ windows }} {{ programs }}

# Upgrade, roll back and finalize under load. Injected bugs turn this build into an old and a new version
[group('system')]
upgrade: build
    benches/system/operations/upgrade.py {{ programs }}/sequor

# Run the commands of docs/operations.md on machines in namespaces
[group('system')]
runbooks: build
    benches/system/operations/runbooks.py {{ programs }}

# Run a cluster on slow and restricted networks. Needs network namespaces
[group('system')]
networks: build
    benches/system/networks/run.py --short {{ programs }}

# Cut the power and damage a disk, on ext4, XFS and Btrfs. Needs root, FUSE and loop devices
[group('slow')]
disks *arguments: build
    target/tools/bin/python benches/system/disks/run.py {{ arguments }} {{ programs }}

# Compile the default commands, the broker, micro-benchmarks, cores without I/O, a downstream crate, the peers' driver
[group('slow')]
other-builds:
    cargo clippy --locked --workspace -- -D warnings
    cargo check --locked -p sequor-broker
    cargo clippy --locked -p sequor-lab --features micro --bench micro -- -D warnings
    cargo check --locked -p sequor-sim --no-default-features
    tools/scripts/downstream.sh
    PROTOC=/usr/bin/protoc cargo check --locked --all-targets --manifest-path benches/peers/driver/Cargo.toml \
        --config "target.$(rustc --print host-tuple).rdkafka.rustc-link-lib=[]"

# Package the published crates, and run the README's program from them
[group('slow')]
crates: build
    cargo package --locked --no-verify --allow-dirty --target-dir target $(tools/package/published-crates.sh)
    tools/package/try-crates.sh target/package {{ programs }}

# Compare the API of the published crates with the previous release
[group('slow')]
semver *baseline:
    tools/scripts/semver.sh {{ baseline }}

# Run docs/kubernetes.md with Helm and a control plane, and the pods as processes. Needs root and micromamba
[group('slow')]
chart: build
    benches/system/deployment/run.py chart {{ programs }}

# Run docs/containers.md with Docker Compose, and the services as processes. Needs root and micromamba
[group('slow')]
compose: build
    benches/system/deployment/run.py compose {{ programs }}

# Compile the program for macOS, and the client libraries for Windows
[group('slow')]
cross-check +systems='macos windows':
    for system in {{ systems }}; do tools/scripts/cross-check.sh "$system" || exit; done

# Run the code for macOS on Linux
[group('slow')]
portable $RUSTC_WORKSPACE_WRAPPER=(justfile_directory() / 'tools/scripts/portable.sh'):
    for tests in real_disk:: in_process_cluster:: append_and_tail:: dev_cluster:: id_sequences:: gateway::web_ui::; do \
        cargo test --locked --workspace --test tests "$tests" || exit; \
    done
    benches/system/portable.py {{ programs }}

# Run programs that were written for etcd
[group('slow')]
etcd-programs: build
    benches/system/compat/etcd-programs/run.py --rest 0 {{ programs }} aetcd etcd3gw tooz node-etcd3 prometheus

# Run the transactions of seven Kafka clients under faults. Needs Maven
[group('slow')]
kafka-transactions *clients: build
    benches/system/compat/kafka-transactions/run.py {{ programs }} {{ clients }}

# Run the tests of kafka-go, kafka-python, franz-go and librdkafka on Kafka and on the gateway. Needs Maven
[group('slow')]
kafka-suites *suites: build
    benches/system/compat/kafka-suites/run.py {{ programs }} {{ suites }}

# Check that reconnects cause no rebalance, and that librdkafka's aborts do not block. Needs Maven
[group('slow')]
kafka-stalls: build
    benches/system/compat/kafka-clients/reconnects.py {{ programs }}
    benches/system/compat/kafka-transactions/aborts.py {{ programs }}

# Compare `sequor migrate` with other migration tools, and adopt their databases. Needs Maven and micromamba
[group('slow')]
migration-tools: build
    benches/system/compat/migration-tools/run.py {{ programs }}

# Run the code of docs/debezium.md under kills. Needs Maven
[group('slow')]
debezium: build
    benches/system/compat/kafka-programs/debezium.py {{ programs }}

# Run the tests with more rounds, more random cases and a longer soak
[group('slow')]
long-tests *arguments:
    SEQUOR_TEST_ROUNDS=20 SEQUOR_TEST_WEEKS=22 PROPTEST_CASES=512 {{ quote(just_executable()) }} test {{ arguments }}
    SEQUOR_TEST_SEEDS=0..100 {{ quote(just_executable()) }} test client_outages

# Like `simulate`, in an optimised build with overflow checks and debug assertions
[group('slow')]
long-simulation factor='100' start='0':
    cargo build --locked --profile sim -p sequor-lab
    {{ quote(just_executable()) }} --no-deps programs={{ quote(sim_programs) }} simulate {{ factor }} {{ start }}

# Check that the simulator finds every injected bug
[group('slow')]
all-injected-bugs:
    tools/scripts/hunt.sh --starts 0

# Fuzz each target. Needs a nightly toolchain and cargo-fuzz
[group('slow')]
fuzz seconds='120':
    tools/fuzz/run.sh --seconds {{ seconds }}
