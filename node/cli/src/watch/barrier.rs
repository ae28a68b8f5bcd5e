//! Makes `--until caught-up` cover everything that was committed before the command began.
//!
//! A source's lag refers to the last WAL position that its agent has seen, so it can be zero while
//! PostgreSQL is still decoding a transaction.

use std::collections::BTreeMap;

use pgcapture_proto::admin::v1::GetSourceRequest;

use crate::{Failure, Global, connect};

#[derive(Debug, Default)]
pub(super) struct Barrier {
    /// The end of each source's WAL when it was first queried.
    ends: BTreeMap<String, u64>,
}

impl Barrier {
    /// Returns whether each of these sources has been captured up to its WAL position in `ends`.
    pub(super) async fn is_passed(
        &mut self,
        global: &Global,
        sources: &[&str],
    ) -> Result<bool, Failure> {
        let (mut client, mut is_passed) = (connect::admin(global).await?, true);
        for &source in sources {
            let request = GetSourceRequest {
                name: source.to_owned(),
                refresh_server_end: !self.ends.contains_key(source),
            };
            let status = client
                .get_source(request)
                .await?
                .into_inner()
                .status
                .unwrap_or_default();
            if status.state == "unreachable" {
                return Ok(false);
            }
            let end = self
                .ends
                .entry(source.to_owned())
                .or_insert(status.server_end_lsn);
            is_passed &= status.durable_lsn.max(status.confirmed_lsn) >= *end;
        }
        Ok(is_passed)
    }
}
