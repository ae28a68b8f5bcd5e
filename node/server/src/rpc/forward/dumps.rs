//! Forwards `pgcapture.admin.v1.Dumps` calls to the leader, which assigns ranges and therefore
//! knows their progress.
//!
//! If the leader does not respond, this node responds from the cluster state, which is then the
//! best information available. Actions on a dump are idempotent and committed to the cluster state,
//! so any node can handle them. `StartDump` is never forwarded, so that a dump cannot be created
//! twice.
//!
//! The caller's `streams` are checked here, because a forwarded request carries this node's
//! credentials, not the caller's.

use std::pin::Pin;

use futures_util::{Stream, StreamExt as _};
use pgcapture_actors::{causes::with_causes, gateway::GatewayHandle};
use pgcapture_cluster::resolver::subscription_of;
use pgcapture_proto::admin::v1::{
    CancelDumpRequest, Dump, GetDumpRequest, ListDumpsRequest, ListDumpsResponse, PauseDumpRequest,
    ResumeDumpRequest, RetryDumpRequest, StartDumpRequest, WatchDumpRequest,
    dumps_client::DumpsClient, dumps_server::Dumps,
};
use prost::Message;
use tonic::{Request, Response, Status};

use super::{Forward, is_unreachable};
use crate::rpc::{
    auth::{allowed_streams, check_uri, not_allowed, redactor, roles::Streams},
    coded,
    dumps::DumpsService,
};

/// The dumps gRPC service with forwarding. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ForwardingDumps {
    /// Handles the calls that are not forwarded.
    pub local: DumpsService,
    pub forward: Forward,
    /// Checks the names of new consumers.
    pub gateway: GatewayHandle,
}

impl ForwardingDumps {
    /// Returns the leader's response, or `None` if this node must handle the request.
    async fn send_to_leader<T: Message, R: Message + Default>(
        &self,
        method: &str,
        request: &Request<T>,
    ) -> Option<Result<Response<R>, Status>> {
        let leader = self.forward.leader(request);
        self.forward.try_send(leader, method, request).await
    }

    /// Returns a dump, unless it belongs to a stream that the caller may not use.
    async fn allowed_dump(
        &self,
        streams: &Streams,
        request: Request<GetDumpRequest>,
    ) -> Result<Response<Dump>, Status> {
        let response = match self.send_to_leader("Dumps/GetDump", &request).await {
            Some(response) => response?,
            None => self.local.get_dump(request).await?,
        };
        let dump: &Dump = response.get_ref();
        if !streams.allows_uri(&dump.uri) {
            return Err(not_allowed(&format!("the stream of dump {}", dump.id)));
        }
        Ok(response)
    }

    /// Rejects a request for a dump of a stream that the caller may not use.
    async fn authorize<T>(&self, request: &Request<T>, id: &str) -> Result<(), Status> {
        let streams = allowed_streams(request);
        if streams == Streams::All {
            return Ok(());
        }
        let mut lookup = Request::new(GetDumpRequest { id: id.to_owned() });
        *lookup.metadata_mut() = request.metadata().clone();
        self.allowed_dump(&streams, lookup).await.map(drop)
    }
}

#[tonic::async_trait]
impl Dumps for ForwardingDumps {
    type WatchDumpStream = Pin<Box<dyn Stream<Item = Result<Dump, Status>> + Send>>;

    async fn start_dump(
        &self,
        request: Request<StartDumpRequest>,
    ) -> Result<Response<Dump>, Status> {
        check_uri(&allowed_streams(&request), &request.get_ref().uri)?;
        let id = subscription_of(&request.get_ref().uri);
        let named = self.gateway.check_name(&id).await;
        named.map_err(|error| coded(error.error_code(), with_causes(&error)))?;
        self.local.start_dump(request).await
    }

    async fn list_dumps(
        &self,
        request: Request<ListDumpsRequest>,
    ) -> Result<Response<ListDumpsResponse>, Status> {
        let (streams, redact) = (allowed_streams(&request), redactor(&request));
        let mut response = match self.send_to_leader("Dumps/ListDumps", &request).await {
            Some(response) => response?,
            None => self.local.list_dumps(request).await?,
        };
        let list: &mut ListDumpsResponse = response.get_mut();
        list.dumps.retain(|dump| streams.allows_uri(&dump.uri));
        redact(&mut list.dumps);
        Ok(response)
    }

    async fn get_dump(&self, request: Request<GetDumpRequest>) -> Result<Response<Dump>, Status> {
        let (streams, redact) = (allowed_streams(&request), redactor(&request));
        let mut response = self.allowed_dump(&streams, request).await?;
        redact(response.get_mut());
        Ok(response)
    }

    /// The stream ends when the leader stops. The client must then watch again.
    async fn watch_dump(
        &self,
        request: Request<WatchDumpRequest>,
    ) -> Result<Response<Self::WatchDumpStream>, Status> {
        self.authorize(&request, &request.get_ref().id).await?;
        let Some(leader) = self.forward.leader(&request) else {
            return self.local.watch_dump(request).await;
        };
        let again = Request::new(request.get_ref().clone());
        let call = |channel, request| async { DumpsClient::new(channel).watch_dump(request).await };
        match self.forward.call(&leader, request, call).await {
            Ok(response) => {
                let until = self.local.stop.clone().cancelled_owned();
                let dumps = response.into_inner().take_until(until);
                Ok(Response::new(Box::pin(dumps)))
            }
            Err(status) if is_unreachable(&status) => self.local.watch_dump(again).await,
            Err(status) => Err(status),
        }
    }

    async fn pause_dump(
        &self,
        request: Request<PauseDumpRequest>,
    ) -> Result<Response<Dump>, Status> {
        self.authorize(&request, &request.get_ref().id).await?;
        match self.send_to_leader("Dumps/PauseDump", &request).await {
            Some(response) => response,
            None => self.local.pause_dump(request).await,
        }
    }

    async fn resume_dump(
        &self,
        request: Request<ResumeDumpRequest>,
    ) -> Result<Response<Dump>, Status> {
        self.authorize(&request, &request.get_ref().id).await?;
        match self.send_to_leader("Dumps/ResumeDump", &request).await {
            Some(response) => response,
            None => self.local.resume_dump(request).await,
        }
    }

    async fn cancel_dump(
        &self,
        request: Request<CancelDumpRequest>,
    ) -> Result<Response<Dump>, Status> {
        self.authorize(&request, &request.get_ref().id).await?;
        match self.send_to_leader("Dumps/CancelDump", &request).await {
            Some(response) => response,
            None => self.local.cancel_dump(request).await,
        }
    }

    async fn retry_dump(
        &self,
        request: Request<RetryDumpRequest>,
    ) -> Result<Response<Dump>, Status> {
        self.authorize(&request, &request.get_ref().id).await?;
        match self.send_to_leader("Dumps/RetryDump", &request).await {
            Some(response) => response,
            None => self.local.retry_dump(request).await,
        }
    }
}
