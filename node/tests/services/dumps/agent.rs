//! The agent API from which gateways request dumped rows.

use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use pgcapture_engine::codes::dump_source;
use pgcapture_node::rpc::agent::SOURCE_KEY;
use pgcapture_proto::pgcapture::{AgentConfigRequest, AgentDumpRequest, Change, DumpInfoResponse};
use tonic::{Code, Request, Status};

use super::{
    harness::Node,
    reader::{ROWS_PER_PAGE, id},
};
use crate::runtime::on_node_runtime;

fn dump_request(table: &str, page_begin: u32, page_end: u32, min_lsn: u64) -> AgentDumpRequest {
    AgentDumpRequest {
        min_lsn,
        info: Some(DumpInfoResponse {
            schema: "public".to_owned(),
            table: table.to_owned(),
            page_begin,
            page_end,
        }),
    }
}

impl Node {
    async fn rows(&self, request: AgentDumpRequest) -> Result<Vec<Change>, Status> {
        Ok(self.agent().dump(request).await?.into_inner().change)
    }

    async fn refused(&self, request: AgentDumpRequest) -> Code {
        let rejected = self.rows(request.clone()).await.unwrap_err();
        let streamed = self.agent().stream_dump(request).await.unwrap_err();
        assert_eq!(
            streamed.code(),
            rejected.code(),
            "{rejected:?} {streamed:?}"
        );
        rejected.code()
    }
}

#[test]
fn both_dump_methods_return_the_same_rows() {
    on_node_runtime(async {
        let node = Node::start().await;
        node.reader.at.store(50, Ordering::SeqCst);
        let rows = node.rows(dump_request("orders", 3, 4, 49)).await.unwrap();
        let first = i64::from(3 * ROWS_PER_PAGE);
        let ids: Vec<_> = rows.iter().map(id).collect();
        assert_eq!(
            ids,
            (first..first + i64::from(2 * ROWS_PER_PAGE)).collect::<Vec<_>>()
        );
        let mut stream = node
            .agent()
            .stream_dump(dump_request("orders", 3, 4, 49))
            .await
            .unwrap();
        let mut streamed = Vec::new();
        while let Some(row) = stream.get_mut().message().await.unwrap() {
            streamed.push(row);
        }
        assert_eq!(streamed, rows);
        assert!(
            node.rows(dump_request("orders", 500, 600, 0))
                .await
                .unwrap()
                .is_empty()
        );
    });
}

#[test]
fn each_rejection_keeps_its_legacy_status_code() {
    on_node_runtime(async {
        let node = Node::start().await;
        node.reader.at.store(50, Ordering::SeqCst);
        assert_eq!(
            node.refused(dump_request("nope", 0, 9, 0)).await,
            Code::NotFound
        );
        assert_eq!(
            node.refused(dump_request("orders", 0, 9, 50)).await,
            Code::FailedPrecondition,
            "the rows are those before 50"
        );
        assert_eq!(
            node.refused(dump_request("orders", 9, 0, 0)).await,
            Code::InvalidArgument
        );
        assert_eq!(
            node.refused(dump_request("v", 0, 9, 0)).await,
            Code::InvalidArgument
        );
        assert_eq!(
            node.refused(dump_request("parts", 0, 9, 0)).await,
            Code::InvalidArgument
        );
        let unreachable = &dump_source::REPLICA_UNREACHABLE;
        node.reader
            .failures
            .lock()
            .unwrap()
            .extend([unreachable, unreachable]);
        assert_eq!(
            node.refused(dump_request("orders", 0, 9, 0)).await,
            Code::Unavailable
        );
        let configured = node.agent().configure(AgentConfigRequest::default()).await;
        assert_eq!(configured.unwrap_err().code(), Code::Unimplemented);
    });
}

/// Readers are queued because a rejection would make a legacy gateway back off for seconds.
#[test]
fn concurrent_dump_requests_all_succeed() {
    on_node_runtime(async {
        let node = Node::start().await;
        let reads = (0..32).map(|_| node.rows(dump_request("orders", 0, 99, 0)));
        for rows in join_all(reads).await {
            assert!(!rows.unwrap().is_empty());
        }
    });
}

#[test]
fn a_request_without_a_dump_source_is_aborted() {
    on_node_runtime(async {
        let node = Node::without_replica().await;
        assert_eq!(
            node.refused(dump_request("orders", 0, 9, 0)).await,
            Code::Aborted
        );
    });
}

#[test]
fn a_node_of_several_sources_reads_the_one_that_has_the_table() {
    on_node_runtime(async {
        let node = Node::start().await;
        node.add_source("stock").await;
        assert!(
            !node
                .rows(dump_request("orders", 0, 9, 0))
                .await
                .unwrap()
                .is_empty()
        );
        // The table might exist in the source that has no dump source.
        assert_eq!(
            node.refused(dump_request("nope", 0, 9, 0)).await,
            Code::Aborted
        );
        let named = |source: &str| {
            let mut request = Request::new(dump_request("orders", 0, 0, 0));
            request
                .metadata_mut()
                .insert(SOURCE_KEY, source.parse().unwrap());
            request
        };
        let rows = node.agent().dump(named("shop")).await.unwrap();
        assert_eq!(rows.into_inner().change.len(), ROWS_PER_PAGE as usize);
        let lost = node.agent().dump(named("nope")).await.unwrap_err();
        assert_eq!(lost.code(), Code::NotFound);
        let without_replica = node.agent().dump(named("stock")).await.unwrap_err();
        assert_eq!(without_replica.code(), Code::Aborted);

        node.add_replica("r2", "stock").await;
        let ambiguous = node
            .rows(dump_request("orders", 0, 9, 0))
            .await
            .unwrap_err();
        assert_eq!(ambiguous.code(), Code::FailedPrecondition, "{ambiguous:?}");
        node.reader
            .without_orders
            .lock()
            .unwrap()
            .push("stock".to_owned());
        let rows = node.rows(dump_request("orders", 0, 0, 0)).await.unwrap();
        assert_eq!(rows.len(), ROWS_PER_PAGE as usize);
        assert_eq!(
            node.refused(dump_request("nope", 0, 9, 0)).await,
            Code::NotFound
        );
    });
}
