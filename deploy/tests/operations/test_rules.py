"""Checks the unchanged rules with promtool: their real durations, and sequences that are too slow or rare to plant."""

import json
import re
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from prometheus import RULES, RULES_FILE
from support import code_blocks, run, section, tool


@dataclass
class Case:
    """Series with one sample a minute, and the minutes at which the alert fires for the job `pgcapture-a` or not.

    A series is written as `NAME LABEL=VALUE…`, without the prefix `pgcapture_`. Its job is `pgcapture-a` and its
    instance is `n1` by default.
    """

    alert: str
    series: dict[str, str]
    silent: tuple[int, ...]
    firing: tuple[int, ...] = ()


ON, OFF = "1x150", "0x150"
RISING = "0+1x150"
LEADER = {"raft_is_leader": ON}
HAS_SOURCE = {"slot_epoch source=s": ON}
LIMIT = {"slot_wal_guard_bytes source=s": "100x150"}
WAL_GROWS = {"slot_wal_retained_bytes": "0+99999x40"}
CONSUMER = {"consumer_lag_bytes stream=s consumer=c": OFF}
LAST_SEEN = "consumer_last_seen_timestamp_seconds stream=s consumer=c"

DURATIONS = [
    Case("MetricsMissing", {"up": "1x9 stale", "up job=pgcapture-b": ON}, (14, 71), (15, 68)),
    Case("ScrapeFailing", {"up": OFF}, (4,), (5,)),
    Case("MemberDown", {"cluster_member_up member=n3": OFF}, (4,), (5,)),
    Case("NoLeader", {"up": OFF}, (1,), (2,)),
    Case("SeveralLeaders", {**LEADER, "raft_is_leader instance=n2": ON}, (9,), (10,)),
    Case("FrequentElections", {"raft_term": RISING}, (10,), (11,)),
    Case("NodeRestarting", {"process_cpu_seconds_total": "9 1 9 1 9 1+1x60"}, (4, 32), (5,)),
    Case("DiskLow", {"source_warning source=s code=PGC-L10": ON}, (4,), (5,)),
    Case("MemoryPressure", {"memory_waits_total": RISING}, (15,), (16,)),
    Case("CertificateExpiring", {"certificate_expires_timestamp_seconds": f"{14 * 86400 + 570}x60"}, (24,), (25,)),
    Case("SourceDown", {**HAS_SOURCE, "slot_state source=s state=halted": ON}, (4,), (5,)),
    Case("SourcePaused", {"slot_state source=s state=paused": ON}, (29,), (30,)),
    Case("SourceStalled", {**WAL_GROWS, "slot_received_lsn_bytes": "0+1x10 10x30"}, (19,), (20,)),
    Case("SourceLagging", {"slot_lag_seconds": "0+60x60", "slot_lag_bytes": "17000000x60"}, (10,), (11,)),
    Case("SourceWarning", {"source_warning source=s code=PGC-S81": ON}, (14,), (15,)),
    Case("RetainedWalHigh", {**LIMIT, "slot_wal_retained_bytes source=s": RISING}, (60,), (61,)),
    Case("RetainedWalNearLimit", {**LIMIT, "slot_wal_retained_bytes source=s": RISING}, (96,), (97,)),
    Case("Gap", {"gaps_total source=s": "0x69 1x80"}, (69, 131), (70, 128)),
    Case("ChangeLogCorrupt", {"log_corruptions_total source=s": "0x69 1x80"}, (69, 131), (70, 128)),
    Case("ConsumerLagging", {"consumer_lag_seconds": "0+60x60"}, (10,), (11,)),
    Case("ConsumerDisconnected", {**CONSUMER, LAST_SEEN: "1x60"}, (30,), (31,)),
    Case("ConsumerOvertaken", {"consumer_overtaken": ON}, (1,), (2,)),
    Case("DumpStalled", {**LEADER, "dump_progress_ratio": "0+0.01x20 0.2x60"}, (49,), (51,)),
    Case("DumpFailed", {**LEADER, "up": ON, "dumps state=failed": "0x9 1x140"}, (14, 70), (15, 69)),
    Case("SinkDown", {"sink_state state=retrying": "1x2 0x60", "sink_state state=halted": "0x2 1x60"}, (4,), (5,)),
    Case("SinkLagging", {"sink_lag_seconds": "0+60x60"}, (21,), (22,)),
    Case("SinkStale", {"sink_stale_tables": ON}, (59,), (60,)),
    Case("ReplicaDown", {"replica_state state=halted": ON}, (4,), (5,)),
    Case("ReplicaLagging", {"replica_lag_seconds": "0+60x60", "replica_state state=following": ON}, (10,), (11,)),
    Case("ReplicaMayDiffer", {"replica_may_differ": ON}, (14,), (15,)),
]

SEQUENCES = {
    "a node without a change log runs out of space": Case(
        "DiskLow", {"data_dir_size_bytes": "1000x60", "data_dir_free_bytes": "60-1x60"}, (15,), (16,)
    ),
    "a large disk has enough space below 5 %": Case(
        "DiskLow", {"data_dir_size_bytes": f"{2**40}x60", "data_dir_free_bytes": f"{2**31}x60"}, (10,), ()
    ),
    "another cluster's leader does not count": Case(
        "NoLeader", {"up": ON, "raft_is_leader job=pgcapture-b": ON}, (), (2,)
    ),
    "another cluster's source does not count": Case(
        "SourceDown", {**HAS_SOURCE, "slot_state source=s state=following job=pgcapture-b": ON}, (), (5,)
    ),
    "a source's owner disappears": Case(
        "SourceDown", {**HAS_SOURCE, "slot_state source=s state=following instance=n2": "1x9 stale"}, (14,), (15,)
    ),
    "a new leader continues to report a member": Case(
        "MemberDown",
        {"cluster_member_up member=n3": "0x2 stale", "cluster_member_up member=n3 instance=n2": "_x3 0x9"},
        (4,),
        (5,),
    ),
    "a rolling restart of five nodes": Case("FrequentElections", {"raft_term": "1+1x5 6x30"}, (11, 15)),
    "an idle database beside a busy one": Case(
        "SourceLagging", {"slot_lag_seconds": "86400x60", "slot_lag_bytes": "8192x60"}, (30,)
    ),
    "WAL grows, but the source keeps up": Case(
        "SourceStalled", {**WAL_GROWS, "slot_received_lsn_bytes": RISING}, (30,)
    ),
    "WAL grows for a paused source": Case(
        "SourceStalled", {**WAL_GROWS, "slot_received_lsn_bytes": OFF, "slot_state state=paused": ON}, (30,)
    ),
    "a source without a limit": Case(
        "RetainedWalHigh", {"slot_wal_retained_bytes": ON, "slot_wal_guard_bytes": OFF}, (30,)
    ),
    "retained WAL is forecast to reach the limit": Case(
        "RetainedWalNearLimit", {"slot_wal_seconds_to_guard": "Inf 1800 1799x20"}, (7,), (8,)
    ),
    "one burst of WAL": Case("RetainedWalNearLimit", {"slot_wal_seconds_to_guard": "Inf 600x5 Inf Inf"}, (6, 7, 8)),
    "a gap before the first scrape": Case("Gap", {"gaps_total source=s": "_x70 1x80"}, (69, 131), (70, 128)),
    "an open gap outlasts the hour": Case("Gap", {"gap_open source=s": ON}, (), (140,)),
    "an old gap after failed scrapes": Case("Gap", {"gaps_total source=s": "1x60 stale _x70 1x20"}, (135, 150)),
    "corruption before the first scrape": Case("ChangeLogCorrupt", {"log_corruptions_total": ON}, (61,), (0, 59)),
    "a node reports an unknown lag": Case(
        "ConsumerLagging",
        {"consumer_lag_seconds": " ".join(["NaN"] * 9), "consumer_lag_seconds instance=n2": "400x9"},
        (),
        (5,),
    ),
    "a restart forgets a disconnected consumer": Case(
        "ConsumerDisconnected", {**CONSUMER, LAST_SEEN: "1x40 stale"}, (), (40, 42, 100)
    ),
    "a former leader's dump progress": Case(
        "DumpStalled", {"raft_is_leader": OFF, "dump_progress_ratio": OFF, "raft_is_leader instance=n2": ON}, (60,)
    ),
    "a new leader reports an old failed dump": Case(
        "DumpFailed",
        {
            "up": ON,
            "raft_is_leader": "1x99 0x50",
            "dumps state=failed": ON,
            "raft_is_leader instance=n2": "0x99 1x50",
            "dumps state=failed instance=n2": "_x100 1x50",
        },
        (110,),
    ),
    "a former owner's replica lag": Case(
        "ReplicaLagging", {"replica_lag_seconds": "900x60", "replica_state state=following instance=n2": ON}, (30,)
    ),
}


def selector(series: str) -> str:
    name, *pairs = series.split()
    labels = {"job": "pgcapture-a", "instance": "n1"} | dict(pair.split("=") for pair in pairs)
    prefix = "" if name == "up" or name.startswith("process_") else "pgcapture_"
    return prefix + name + "{" + ",".join(f"{key}={json.dumps(value)}" for key, value in labels.items()) + "}"


def check_with_promtool(directory: Path, cases: dict[str, Case], job: str = "pgcapture-a") -> None:
    """Loads only the rule of each case, because promtool evaluates every loaded rule at every minute."""
    files = []
    for number, (name, case) in enumerate(cases.items()):
        alert = f"Pgcapture{case.alert}"
        rules, file = directory / f"{number}-rules.yml", directory / f"{number}-test.yml"
        rules.write_text(yaml.safe_dump({"groups": [{"name": "test", "rules": [RULES[alert]]}]}))
        test = {
            "name": name,
            "interval": "1m",
            "input_series": [{"series": selector(key), "values": values} for key, values in case.series.items()],
            "promql_expr_test": [
                {
                    "expr": f'count(ALERTS{{alertname="{alert}", alertstate="firing", job="{job}"}})',
                    "eval_time": f"{minute}m",
                    "exp_samples": [{"labels": "{}", "value": 1}] if minute in case.firing else [],
                }
                for minute in (*case.silent, *case.firing)
            ],
        }
        file.write_text(yaml.safe_dump({"rule_files": [rules.name], "evaluation_interval": "1m", "tests": [test]}))
        files.append(file)
    run(tool("promtool"), "test", "rules", *files)


def test_every_rule_fires_after_its_real_duration(tmp_path: Path) -> None:
    assert [f"Pgcapture{case.alert}" for case in DURATIONS] == list(RULES)
    check_with_promtool(tmp_path, {case.alert: case for case in DURATIONS})


def test_failovers_missing_series_and_other_clusters(tmp_path: Path) -> None:
    check_with_promtool(tmp_path, SEQUENCES)


def test_a_job_with_the_wrong_name_is_noticed(tmp_path: Path) -> None:
    check_with_promtool(tmp_path, {"wrong name": Case("MetricsMissing", {"up job=cdc": ON}, (4,), (5,))}, job="")


@pytest.mark.parametrize("name", RULES)
def test_a_rule_has_a_runbook_and_a_planted_fault(name: str) -> None:
    rule = RULES[name]
    assert rule["annotations"]["runbook"] == f"docs/alerts.md#{name.lower()}"
    assert section("alerts.md", name).split()[0] == rule["labels"]["severity"].capitalize() + "."
    assert f'"{name}"' in Path(__file__).with_name("test_alerts.py").read_text()
    # The chart replaces this matcher.
    assert not re.search(r'\b(up|pgcapture_\w+|process_\w+)\b(?!\{job=~"pgcapture\.\*")', rule["expr"])


@pytest.mark.parametrize("heading", ["Load the rules on Debian", "Scrape a cluster"])
def test_promtool_accepts_the_documented_configuration(tmp_path: Path, heading: str) -> None:
    [text] = code_blocks(section("alerts.md", heading), "yaml")
    (tmp_path / "pgcapture-token").touch()
    file = tmp_path / "prometheus.yml"
    file.write_text(
        text.replace("/usr/share/pgcapture", str(RULES_FILE.parent)).replace("/etc/prometheus", str(tmp_path))
    )
    run(tool("promtool"), "check", "config", file)
