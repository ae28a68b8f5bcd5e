//! Calls to the sinks API, which a node of an older release does not have.

use pgcapture_api::sink::SinkView;
use pgcapture_engine::codes::node;
use pgcapture_proto::{
    admin::v1::{GetSinkRequest, ListSinksRequest, Sink, sink_service_client::SinkServiceClient},
    status::CODE_KEY,
};
use tonic::{Code, Response, Status};

use crate::{Failure, connect::Authorised};

type Client = SinkServiceClient<Authorised>;

fn lacks_service(status: &Status) -> bool {
    status.code() == Code::Unimplemented && !status.metadata().contains_key(CODE_KEY)
}

pub(super) fn response<T>(result: Result<Response<T>, Status>) -> Result<T, Failure> {
    result.map(Response::into_inner).map_err(|status| {
        if !lacks_service(&status) {
            return Failure::from(status);
        }
        let text = "the node runs an older version that has no sinks; nothing was changed";
        Failure::new(7, &node::CONFLICT, text).next("upgrade every node in the cluster")
    })
}

/// Converts the sink of a response that must contain one.
pub(super) fn view(sink: Option<Sink>) -> Result<SinkView, Failure> {
    let missing = || Failure::from(Status::internal("the node's response contains no sink"));
    sink.map(SinkView::from).ok_or_else(missing)
}

pub(super) async fn get(mut client: Client, name: &str) -> Result<SinkView, Failure> {
    let name = name.to_owned();
    view(response(client.get_sink(GetSinkRequest { name }).await)?.sink)
}

/// Lists all sinks. A node of an older release has none.
pub(crate) async fn list(mut client: Client) -> Result<Vec<SinkView>, Failure> {
    let listed = client.list_sinks(ListSinksRequest {}).await;
    views(listed.map(|response| response.into_inner().sinks))
}

fn views(listed: Result<Vec<Sink>, Status>) -> Result<Vec<SinkView>, Failure> {
    match listed {
        Ok(sinks) => Ok(sinks.into_iter().map(SinkView::from).collect()),
        Err(status) if lacks_service(&status) => Ok(Vec::new()),
        Err(status) => Err(status.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_node_has_no_sinks_and_cannot_add_one() {
        assert!(views(Err(Status::unimplemented(""))).unwrap().is_empty());
        assert_eq!(views(Err(Status::unavailable(""))).unwrap_err().exit, 6);
        let failure = response::<()>(Err(Status::unimplemented(""))).unwrap_err();
        assert!(failure.text.contains("older version"), "{failure:?}");
    }
}
