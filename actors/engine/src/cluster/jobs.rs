//! Decides which jobs a node starts, stops and keeps.
//!
//! A job is long-running work that belongs to a source: its agent, a logical replica, or a
//! switchover. A job runs on the node that owns its source, and therefore fails over with it.

use super::state::State;

/// A job that the cluster state asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job<'a> {
    /// Unique among the jobs of one kind.
    pub name: &'a str,
    /// The source whose owner runs the job.
    pub source: &'a str,
    pub is_paused: bool,
}

/// The rules that all jobs of one kind follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Whether a job stops when its node loses the lease. A single node needs no lease.
    pub needs_lease: bool,
    /// Whether a node that shuts down runs its jobs until the cluster state no longer lists them.
    pub finishes_at_shutdown: bool,
}

/// The node that makes the decision.
#[derive(Clone, Copy, Debug)]
pub struct Host<'a> {
    pub node: &'a str,
    pub has_lease: bool,
    pub is_shutting_down: bool,
}

/// The instance of a job on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Instance {
    Absent,
    /// The instance was started with the epoch and settings that the cluster state has now.
    Current,
    /// The job's epoch or settings have changed since the instance started.
    Outdated,
}

/// The next step for a job. A restart is `Stop`, then `Start`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Keep,
    Start,
    Stop,
}

impl Policy {
    /// Returns whether `host` must run `job`.
    #[must_use]
    pub fn assigns(self, job: Job<'_>, host: Host<'_>, state: &State) -> bool {
        let has_lease = host.has_lease || state.nodes.len() <= 1;
        !job.is_paused
            && state.owner(job.source) == Some(host.node)
            && (has_lease || !self.needs_lease)
            && (self.finishes_at_shutdown || !host.is_shutting_down)
    }
}

impl Instance {
    #[must_use]
    pub const fn next_step(self, is_assigned: bool) -> Step {
        match (self, is_assigned) {
            (Self::Absent, false) | (Self::Current, true) => Step::Keep,
            (Self::Absent, true) => Step::Start,
            (Self::Current, false) | (Self::Outdated, _) => Step::Stop,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checkpoint::Epoch,
        cluster::fixtures::{add_source, two_nodes},
    };

    const JOB: Job<'_> = Job {
        name: "r1",
        source: "shop",
        is_paused: false,
    };
    const HOST: Host<'_> = Host {
        node: "n1",
        has_lease: true,
        is_shutting_down: false,
    };
    const LEASED: Policy = Policy {
        needs_lease: true,
        finishes_at_shutdown: false,
    };
    const FINISHING: Policy = Policy {
        needs_lease: false,
        finishes_at_shutdown: true,
    };

    fn state() -> State {
        let mut state = two_nodes(1);
        state.apply(add_source("shop")).unwrap();
        state.assign("shop", "n1".to_owned(), Epoch(0)).unwrap();
        state
    }

    #[test]
    fn a_job_runs_on_the_owner_of_its_source_unless_it_is_paused() {
        let (mut paused, mut other, state) = (JOB, HOST, state());
        (paused.is_paused, other.node) = (true, "n2");
        for policy in [LEASED, FINISHING] {
            assert!(policy.assigns(JOB, HOST, &state));
            assert!(!policy.assigns(paused, HOST, &state));
            assert!(!policy.assigns(JOB, other, &state));
            assert!(!policy.assigns(JOB, HOST, &State::default()));
        }
    }

    #[test]
    fn the_policy_decides_whether_a_job_survives_lease_loss_and_shutdown() {
        let (mut expired, mut stopping, mut state) = (HOST, HOST, state());
        (expired.has_lease, stopping.is_shutting_down) = (false, true);
        for host in [expired, stopping] {
            assert!(!LEASED.assigns(JOB, host, &state));
            assert!(FINISHING.assigns(JOB, host, &state));
        }
        state.nodes.remove("n2");
        assert!(LEASED.assigns(JOB, expired, &state), "a single node");
    }

    #[test]
    fn an_outdated_instance_stops_before_its_replacement_starts() {
        let steps = |is_assigned| {
            [Instance::Absent, Instance::Current, Instance::Outdated]
                .map(|instance| instance.next_step(is_assigned))
        };
        assert_eq!(steps(true), [Step::Start, Step::Keep, Step::Stop]);
        assert_eq!(steps(false), [Step::Keep, Step::Stop, Step::Stop]);
    }
}
