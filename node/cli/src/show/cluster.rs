//! Tables of cluster members, events and state hashes.

use pgcapture_api::cluster::{ClusterView, EventView, HashView, MemberView};
use pgcapture_config::units::human_duration;
use serde::Serialize;

use crate::show::{
    awaited::{Until, WaitTarget},
    output::{Column, View, joined},
};

/// Number of hash digits shown in tables.
const HASH_DISPLAY_LEN: usize = 16;

/// One-line cluster summary.
fn headline(view: &ClusterView) -> String {
    let leader = if view.leader.is_empty() {
        "! no leader".to_owned()
    } else {
        format!("leader {} (term {})", view.leader, view.term)
    };
    let cluster = if view.cluster.is_empty() {
        String::new()
    } else {
        format!("cluster {}  ", view.cluster)
    };
    let stale = if view.stale {
        format!(
            "  ! the leader is not responding; showing the state known to {}",
            view.answered_by
        )
    } else {
        String::new()
    };
    format!(
        "{cluster}{leader}  committed {}  applied {}{}{stale}",
        view.committed_index,
        view.applied_index,
        protocol_text(view)
    )
}

/// Describes the cluster's protocol version and the nodes that block the next version.
fn protocol_text(view: &ClusterView) -> String {
    if view.protocol == 0 {
        // The response came from a node that runs an earlier version.
        return String::new();
    }
    let (protocol, next) = (view.protocol, view.protocol + 1);
    if view.holding_back.is_empty() {
        return format!("  protocol {protocol}");
    }
    let names = view.holding_back.join(", ");
    format!("  protocol {protocol} (upgrade to {next} blocked by: {names})")
}

impl View for ClusterView {
    const COLUMNS: &'static [Column] = &[
        ("CLUSTER", false),
        ("LEADER", false),
        ("TERM", false),
        ("COMMITTED", false),
        ("APPLIED", false),
        ("STALE", false),
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.cluster.clone(),
            self.leader.clone(),
            self.term.to_string(),
            self.committed_index.to_string(),
            self.applied_index.to_string(),
            self.stale.to_string(),
        ]
    }
}

impl WaitTarget for ClusterView {
    fn reaches(&self, until: Until) -> bool {
        let is_behind = self.members.iter().any(|member| !member.reaches(until));
        self.is_healthy() && !is_behind
    }
}

impl View for MemberView {
    const COLUMNS: &'static [Column] = &[
        ("NODE", false),
        ("STATE", false),
        ("ROLE", false),
        ("ADDRESS", false),
        ("LAG", false),
        ("SOURCES", false),
        ("ID", true),
    ];

    fn cells(&self) -> Vec<String> {
        let is_well = matches!(self.state.as_str(), "alive" | "unknown");
        vec![
            self.name.clone(),
            if self.disk_full {
                format!("! {}, disk full", self.state)
            } else if is_well {
                self.state.clone()
            } else {
                format!("! {}", self.state)
            },
            if self.leads {
                "leader".to_owned()
            } else {
                self.role.clone()
            },
            self.address.clone(),
            self.lag_entries
                .map_or_else(|| "–".to_owned(), |lag| lag.to_string()),
            joined(&self.sources),
            self.id.to_string(),
        ]
    }
}

impl WaitTarget for MemberView {
    fn reaches(&self, until: Until) -> bool {
        match until {
            Until::Healthy => self.is_alive(),
            Until::CaughtUp | Until::Done => self.is_alive() && self.lag_entries == Some(0),
        }
    }
}

/// A row of the `cluster status` table.
#[derive(Serialize)]
#[serde(transparent)]
pub(crate) struct StatusRow {
    member: MemberView,
    /// One-line cluster summary. Set only on the last row, so that it is printed below the table.
    #[serde(skip)]
    headline: Option<String>,
}

/// Returns the members, with the cluster summary attached to the last one.
pub(crate) fn status_rows(view: ClusterView) -> Vec<StatusRow> {
    let headline = headline(&view);
    let rows = view.members.into_iter().map(|member| StatusRow {
        member,
        headline: None,
    });
    let mut rows: Vec<_> = rows.collect();
    if let Some(last) = rows.last_mut() {
        last.headline = Some(headline);
    }
    rows
}

impl View for StatusRow {
    const COLUMNS: &'static [Column] = MemberView::COLUMNS;

    fn cells(&self) -> Vec<String> {
        self.member.cells()
    }

    fn hint(&self) -> Option<String> {
        self.headline.clone()
    }
}

impl WaitTarget for StatusRow {
    fn reaches(&self, until: Until) -> bool {
        self.member.reaches(until)
    }
}

impl View for EventView {
    const COLUMNS: &'static [Column] = &[
        ("TIME", false),
        ("KIND", false),
        ("EVENT", false),
        ("TOOK", false),
        ("REPORTED BY", true),
        ("SUBJECT", true),
    ];

    fn cells(&self) -> Vec<String> {
        vec![
            self.at.clone(),
            self.kind.clone(),
            self.text.clone(),
            self.took.map_or_else(|| "–".to_owned(), human_duration),
            self.node.clone(),
            self.subject.clone(),
        ]
    }
}

impl View for HashView {
    const COLUMNS: &'static [Column] = &[("NODE", false), ("APPLIED", false), ("HASH", false)];

    fn cells(&self) -> Vec<String> {
        let hash_or_error = if self.error.is_empty() {
            self.hash.chars().take(HASH_DISPLAY_LEN).collect()
        } else {
            format!("! {}", self.error)
        };
        vec![
            self.node.clone(),
            self.applied_index.to_string(),
            hash_or_error,
        ]
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::{ClusterMember, ClusterStatus};

    use super::*;

    #[test]
    fn a_cluster_is_healthy_when_the_leader_reports_all_nodes_up() {
        let member = |name: &str, state: &str| ClusterMember {
            name: name.to_owned(),
            role: "voter".to_owned(),
            state: state.to_owned(),
            lag_entries: Some(1),
            ..ClusterMember::default()
        };
        let mut status = ClusterStatus {
            leader: "n1".to_owned(),
            term: 7,
            members: vec![member("n1", "alive"), member("n2", "alive")],
            ..ClusterStatus::default()
        };
        let view = ClusterView::from(status.clone());
        assert!(view.reaches(Until::Healthy) && !view.reaches(Until::CaughtUp));
        assert_eq!(
            headline(&view),
            "leader n1 (term 7)  committed 0  applied 0"
        );
        assert_eq!(view.members[0].cells()[2], "leader");
        status.stale = true;
        assert!(!ClusterView::from(status.clone()).reaches(Until::Healthy));
        status.stale = false;
        status.members[1].state = "silent".to_owned();
        let view = ClusterView::from(status.clone());
        assert!(!view.reaches(Until::Healthy));
        assert_eq!(view.members[1].cells()[1], "! silent");
        status.leader.clear();
        assert!(headline(&ClusterView::from(status)).starts_with("! no leader"));
    }
}
