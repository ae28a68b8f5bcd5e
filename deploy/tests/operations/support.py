"""Helpers for running programs and waiting for conditions."""

import os
import shutil
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
from servers import ROOT

Command = Sequence[str | Path]

# Lower it while you debug a failing test.
WAIT_SECONDS = int(os.environ.get("PGCAPTURE_TEST_WAIT", "120"))


def tool(name: str) -> str:
    """Returns the path of a program, or skips the test."""
    return shutil.which(name) or pytest.skip(f"{name} is not on PATH")


def run(
    *command: str | Path,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    stdin: str = "",
    exit_codes: Sequence[int] = (0,),
) -> str:
    """Returns stdout, or stderr if the program failed with one of the allowed exit codes."""
    result = subprocess.run(
        command, env={**os.environ, **(env or {})}, cwd=cwd, input=stdin, capture_output=True, check=False, text=True
    )
    assert result.returncode in exit_codes, f"{command} exited with {result.returncode}\n{result.stdout}{result.stderr}"
    return result.stderr if result.returncode else result.stdout


def spawn(command: Command, log: Path, env: Mapping[str, str] | None = None) -> subprocess.Popen[bytes]:
    """Starts a server in the directory of its log file."""
    with log.open("a") as output:
        return subprocess.Popen(
            command, env={**os.environ, **(env or {})}, cwd=log.parent, stdout=output, stderr=output
        )


@contextmanager
def running(command: Command, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with spawn(command, log) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def small_disk(path: Path) -> Iterator[None]:
    """Mounts a file system that a test can fill. Does nothing without root."""
    if os.geteuid() != 0:
        yield
        return
    path.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=256m,mode=700", "tmpfs", path)
    try:
        yield
    finally:
        run("umount", "--lazy", path)


def eventually[T](check: Callable[[], T]) -> T:
    """Repeats `check` until it raises no assertion or connection error. Raises the last error at the timeout."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return check()
        except AssertionError, OSError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.2)


def get(url: str, tls: ssl.SSLContext | None = None) -> tuple[int, str]:
    """Returns the status and the body. Ignores any proxy in the environment."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    try:
        with opener.open(url, timeout=30) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def wait_for_status(url: str, status: int = 200) -> None:
    def check() -> None:
        response = get(url)
        assert response[0] == status, (url, response)

    eventually(check)


def section(page: str, heading: str) -> str:
    """Returns the text of a page in docs/ from `heading` to the next heading."""
    return (ROOT / "docs" / page).read_text().split(f"# {heading}\n")[1].split("\n##")[0]


def code_blocks(text: str, language: str) -> list[str]:
    blocks = (block.split("\n", 1) for block in text.split("```")[1::2])
    return [body for label, body in blocks if label == language]
