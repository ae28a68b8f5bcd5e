"""Runs the test binaries that cargo has built, several processes at a time, and reports the duration of each test.

Each process runs a group of tests one after another, so its tests share Pulsar clusters.
test-groups.txt defines the groups. Exits with 1 if a test fails, or if a process exits before its last test.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import zlib
from dataclasses import dataclass
from pathlib import Path

POLL_SECONDS = 0.05
# A test is reported once it has run this long.
SLOW_SECONDS = 120
# A test is killed after this long. The tests' own timeouts are shorter, and give better messages.
HUNG_SECONDS = 1500
SLOWEST_LISTED = 25
MEMORY_DIRECTORY = "/dev/shm"
MEMORY_FREE_BYTES_MIN = 8 << 30
# PostgreSQL's many short processes spend much of their time in page faults. With these settings, glibc's allocator
# uses huge pages and keeps freed memory.
POSTGRES_TUNABLES = "glibc.malloc.hugetlb=1:glibc.malloc.trim_threshold=67108864:glibc.malloc.mmap_threshold=16777216"
# Tests with this suffix also run on the other major versions of PostgreSQL.
EACH_MAJOR = "_on_each_major"
# The only unit tests that start Kafka, ClickHouse or S3. Unlike the others, they are divided between the halves.
SLOW_UNIT_TESTS = "lib:pgcapture_sinks"


@dataclass
class Suite:
    name: str
    package: str
    program: str
    directory: Path


@dataclass
class Group:
    name: str
    suite: Suite
    tests: list[str]
    # The label and the binary directory of another PostgreSQL version, if the group runs on one.
    postgres: tuple[str, str] | None = None
    # Whether the group counts towards --jobs.
    is_counted: bool = True


@dataclass
class Outcome:
    seconds: float
    status: str
    group: str
    test: str
    cpu_seconds: float = 0

    def __str__(self) -> str:
        return f"{self.seconds:7.1f} s {self.cpu_seconds:6.1f} s CPU  {self.status:7} {self.group:16} {self.test}"


def say(text: object) -> None:
    print(text, flush=True)


def read_suites(artifacts: Path) -> list[Suite]:
    """Finds the test binaries in the output of `cargo test --no-run --message-format json`."""
    suites = []
    for line in artifacts.read_text().splitlines():
        message = json.loads(line)
        if message["reason"] != "compiler-artifact" or not message["profile"]["test"]:
            continue
        kind, name = message["target"]["kind"][0], message["target"]["name"]
        if kind != "test":
            name = f"{'bin' if kind == 'bin' else 'lib'}:{name}"
        directory = Path(message["manifest_path"]).parent
        # The id omits the package's name if the directory has the same name.
        package = re.search(r"#(.+)@", message["package_id"])
        suites.append(Suite(name, package[1] if package else directory.name, message["executable"], directory))
    return sorted(suites, key=lambda suite: suite.name)


def list_tests(suite: Suite) -> list[str]:
    """Returns the names of a suite's tests, in the order in which the binary runs them."""
    listed = subprocess.check_output([suite.program, "--list", "--format", "terse"], cwd=suite.directory, text=True)
    return [line.removesuffix(": test") for line in listed.splitlines() if line.endswith(": test")]


def divide(suites: list[Group], rules: Path) -> list[Group]:
    """Divides whole suites into groups, in starting order. Every test is in exactly one group."""
    groups: list[Group] = []
    remaining = [Group(whole.name, whole.suite, whole.tests) for whole in suites]
    for line in rules.read_text().splitlines():
        if not line.strip() or line.startswith("#"):
            continue
        name, processes, *prefixes = line.split()
        count, is_counted = int(processes.removeprefix("+")), not processes.startswith("+")
        if count < 1:
            sys.exit(f"error: {rules}: the number of processes must be at least 1: {line}")
        for rest in (rest for rest in remaining if rest.name == name):
            taken = [test for test in rest.tests if test.startswith(tuple(prefixes) or "")]
            rest.tests = [test for test in rest.tests if test not in taken]
            for index in range(count):
                number = sum(group.suite is rest.suite for group in groups) + 1
                groups.append(Group(f"{name}/{number}", rest.suite, taken[index::count], is_counted=is_counted))
    return groups + remaining


def is_in_half(half: str, suite: Suite, test: str, repetition: int = 0) -> bool:
    """Assigns a test by its name, so that new tests move no others. Its repetitions alternate between the halves."""
    is_unit_test = ":" in suite.name and suite.name != SLOW_UNIT_TESTS
    if is_unit_test or suite.name == "tidy" or test.startswith("released::"):
        return True
    return half in ("both", str((zlib.crc32(test.encode()) + repetition) % 2 + 1))


def select(options: argparse.Namespace) -> list[Group]:
    """Returns a group for each suite, with the tests that the options name."""
    suites = read_suites(options.artifacts)
    if options.package:
        suites = [suite for suite in suites if suite.package in options.package and ":" not in suite.name]
    selected = []
    for suite in suites:
        tests = [test for test in list_tests(suite) if options.only in test]
        selected.append(Group(suite.name, suite, [t for t in tests if not any(skip in t for skip in options.skip)]))
    return selected


def plan(selected: list[Group], options: argparse.Namespace, half: str) -> list[Group]:
    """Returns the groups of a half, in starting order."""
    halved = [Group(it.name, it.suite, [t for t in it.tests if is_in_half(half, it.suite, t)]) for it in selected]
    groups = divide(halved, options.groups)
    # These groups take about a minute. Start them before the unit tests, which are shorter and fill the last gaps.
    at = next((index for index, group in enumerate(groups) if ":" in group.name), len(groups))
    groups[at:at] = [
        Group(
            f"{whole.name}@{label}",
            whole.suite,
            [test for test in whole.tests if EACH_MAJOR in test and is_in_half(half, whole.suite, test, repetition)],
            (label, directory),
        )
        for repetition, (label, directory) in enumerate(options.also_on, start=1)
        for whole in selected
    ]
    return [group for group in groups if group.tests]


def count_tests(groups: list[Group]) -> int:
    return sum(len(group.tests) for group in groups)


class Process:
    """A running group. Rust's test harness prints a test's name when it starts, and its status when it ends."""

    def __init__(self, group: Group, path: Path) -> None:
        self.group = group
        self.path = path
        self.outcomes: list[Outcome] = []
        self.started = self.test_started = time.monotonic()
        self.is_reported_slow = False
        environment = dict(os.environ)
        if group.postgres:
            environment["PGCAPTURE_PG_BIN"] = group.postgres[1]
        options = ["--test-threads=1", "--format=pretty", "--color=never", "--exact"]
        # Use a file, because a server that outlives the process would keep a pipe open.
        with path.open("wb") as output:
            self.child = subprocess.Popen(
                [group.suite.program, *options, *group.tests],
                cwd=group.suite.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                # A new session would get its own share of the CPU on Linux, so create only a process group.
                preexec_fn=os.setpgrp,  # noqa: PLW1509 (this program has one thread)
            )
        self.size = 0
        self.cpu_seconds = self.reported_cpu_seconds = 0.0

    def output(self) -> str:
        return self.path.read_text(errors="replace")

    def poll(self) -> bool:
        """Reports the tests that have ended since the last call. Returns whether the process has exited."""
        # Check without reaping, because the CPU time disappears with the process.
        has_exited = os.waitid(os.P_PID, self.child.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
        size = self.path.stat().st_size
        if size != self.size or has_exited:
            self.size = size
            self.cpu_seconds = read_cpu_seconds(self.child.pid)
            self.read_outcomes(has_exited)
        if not has_exited:
            self.check_duration()
        return has_exited

    def read_outcomes(self, has_exited: bool) -> None:
        output, tests = self.output(), self.group.tests
        while len(self.outcomes) < len(tests):
            test, *later = tests[len(self.outcomes) :]
            start = find_start(test, output)
            following = find_start(later[0], output) if later else None
            if not start or not (following or has_exited):
                return
            printed = output[start.end() : following.start() if following else None]
            # The test's own output precedes the status, and the report of the whole process follows it.
            printed = re.split(r"\n\n(?:failures:|test result:)", printed)[0]
            status = re.search(r"(ok|FAILED|ignored)(?:, .*)?\s*\Z", printed)
            now = time.monotonic()
            outcome = Outcome(now - self.test_started, status[1] if status else "ABORTED", self.group.name, test)
            outcome.cpu_seconds = self.cpu_seconds - self.reported_cpu_seconds
            self.reported_cpu_seconds = self.cpu_seconds
            self.outcomes.append(outcome)
            self.test_started, self.is_reported_slow = now, False
            say(outcome)

    def check_duration(self) -> None:
        seconds = time.monotonic() - self.test_started
        test = self.group.tests[len(self.outcomes)]
        if seconds > HUNG_SECONDS:
            say(Outcome(seconds, "killing", self.group.name, test))
            self.kill()
        elif seconds > SLOW_SECONDS and not self.is_reported_slow:
            self.is_reported_slow = True
            say(Outcome(seconds, "running", self.group.name, test))

    def kill(self) -> None:
        """Kills the process group. The harness's watchdogs then stop the servers, which have their own groups."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.child.pid, signal.SIGKILL)

    def stop(self) -> None:
        """Kills whatever is left of the process group, and reaps the process."""
        self.kill()
        self.child.wait()

    def failure(self) -> str | None:
        """Describes why the process failed, or returns None if it ran all of its tests successfully."""
        failed = [outcome.test for outcome in self.outcomes if outcome.status in ("FAILED", "ABORTED")]
        missing = len(self.group.tests) - len(self.outcomes)
        has_summary = "\ntest result: ok." in self.output()
        if self.child.returncode == 0 and has_summary and missing == 0:
            return None
        summary = f"{self.group.name} exited with {self.child.returncode}"
        return "\n    ".join([summary + (f", and {missing} tests did not start" if missing else ""), *failed])


def read_cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process and of the descendants that it has reaped, or 0 on a system without /proc."""
    if sys.platform != "linux":
        return 0
    # After the command's name, the 12th to 15th fields are utime, stime, cutime and cstime.
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def find_start(test: str, output: str) -> re.Match[str] | None:
    return re.search(rf"test {re.escape(test)}(?: - should panic)? \.\.\. ", output)


def finish(process: Process, log: Path) -> str | None:
    """Appends an exited process's output to the log of its PostgreSQL version. Returns its failure, if any."""
    postgres = process.group.postgres
    with Path(f"{log}{'-' + postgres[0] if postgres else ''}.log").open("a") as file:
        file.write(process.output())
    failure = process.failure()
    if failure:
        say(f"\n---- output of {process.group.name} ----\n{process.output()}\n---- {failure}\n")
    return failure


def run(groups: list[Group], jobs: int, log: Path) -> list[str]:
    """Runs the groups in order, prints the timings, and returns the failures."""
    waiting = list(enumerate(groups))
    running: list[Process] = []
    outcomes: list[Outcome] = []
    timeline: list[str] = []
    failures: list[str] = []
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryDirectory() as templates:
        os.environ["PGCAPTURE_TEST_TEMPLATES"] = templates
        try:
            while waiting or running:
                while waiting and sum(process.group.is_counted for process in running) < jobs:
                    index, group = waiting.pop(0)
                    running.append(Process(group, Path(directory, str(index))))
                time.sleep(POLL_SECONDS)
                for process in [process for process in running if process.poll()]:
                    process.stop()
                    running.remove(process)
                    outcomes += process.outcomes
                    failures += filter(None, [finish(process, log)])
                    start, end = process.started - began, time.monotonic() - began
                    timeline.append(f"{end - start:7.1f} s  from {start:4.0f} to {end:4.0f} s  {process.group.name}")
        finally:
            for process in running:
                process.stop()
    if len(outcomes) > SLOWEST_LISTED:
        slowest = sorted(outcomes, key=lambda outcome: -outcome.seconds)[:SLOWEST_LISTED]
        say("\n".join(["", "processes:", *timeline, "", "slowest tests:", *map(str, slowest), ""]))
        busy = sum(os.times()[2:4]) / (time.monotonic() - began)
        say(f"the tests and the processes that they waited for kept {busy:.1f} of {os.cpu_count()} cores busy")
    return failures


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("artifacts", type=Path, help="output of cargo test --no-run --message-format json")
    parser.add_argument("log", type=Path, help="path of the log files, without the extension")
    parser.add_argument("--jobs", type=int, default=5, help="number of tests that run at once")
    parser.add_argument("--groups", type=Path, default=Path(__file__).with_name("test-groups.txt"))
    parser.add_argument("--only", default="", help="run only the tests whose name contains this text")
    parser.add_argument("--skip", action="append", default=[], help="omit the tests whose name contains this text")
    parser.add_argument("--half", choices=("1", "2", "both"), default="both", help="run only this half of the tests")
    parser.add_argument("--package", action="append", help="run only the integration tests of this package")
    parser.add_argument(
        "--also-on",
        action="append",
        default=[],
        nargs=2,
        metavar=("MAJOR", "BIN"),
        help="repeat the version-specific tests with these PostgreSQL binaries",
    )
    options = parser.parse_args()
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    return options


def main() -> None:
    options = parse_options()
    # Exit through an exception, so that the running tests are killed.
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    # The tests of a procedural macro link Rust's standard library dynamically.
    libraries = subprocess.check_output(["rustc", "--print", "target-libdir"], text=True).strip()
    variable = "DYLD_FALLBACK_LIBRARY_PATH" if sys.platform == "darwin" else "LD_LIBRARY_PATH"
    os.environ[variable] = os.pathsep.join(filter(None, [libraries, os.environ.get(variable)]))
    # Each test copies and deletes a data directory with a thousand files, which costs less in memory.
    if os.access(MEMORY_DIRECTORY, os.W_OK) and shutil.disk_usage(MEMORY_DIRECTORY).free >= MEMORY_FREE_BYTES_MIN:
        os.environ.setdefault("PGCAPTURE_TEST_POSTGRES_DIR", MEMORY_DIRECTORY)
    os.environ.setdefault("PGCAPTURE_TEST_POSTGRES_TUNABLES", POSTGRES_TUNABLES)
    selected = select(options)
    groups = plan(selected, options, options.half)
    if not groups:
        sys.exit("error: no test matches")
    if left_out := count_tests(plan(selected, options, "both")) - count_tests(groups):
        with Path(f"{options.log}.log").open("a") as log:
            log.write(f"tests in the other half: {left_out}\n")
    failures = run(groups, options.jobs, options.log)
    if failures:
        sys.exit("\n  ".join(["failed:", *failures]))


if __name__ == "__main__":
    main()
