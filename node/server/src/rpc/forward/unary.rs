//! Unary admin API calls to another node, with pre-encoded messages.
//!
//! A generated client would be compiled once for every forwarded method.

use bytes::{Buf as _, BufMut as _, Bytes};
use http::uri::PathAndQuery;
use pgcapture_cluster::peers::PeerChannel;
use tonic::{
    Request, Response, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use crate::rpc::auth::methods::is_listed;

/// Returns the path of a method of `pgcapture.admin.v1`, such as `Admin/GetSource`.
pub(super) fn path(method: &str) -> String {
    format!("/pgcapture.admin.v1.{method}")
}

/// Calls a method of `pgcapture.admin.v1`.
pub(super) async fn call(
    channel: PeerChannel,
    method: &str,
    request: Request<Vec<u8>>,
) -> Result<Response<Bytes>, Status> {
    let path = path(method);
    // A misspelled method would make the other node look like an older version.
    debug_assert!(is_listed(&path), "{path} is not a known method");
    let path = PathAndQuery::try_from(path).map_err(|error| Status::internal(error.to_string()))?;
    let mut grpc = Grpc::new(channel);
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    grpc.unary(request, path, PassthroughCodec).await
}

/// A codec that passes bytes through unchanged.
struct PassthroughCodec;

impl Codec for PassthroughCodec {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for PassthroughCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, target: &mut EncodeBuf<'_>) -> Result<(), Status> {
        target.put_slice(&message);
        Ok(())
    }
}

impl Decoder for PassthroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(source.copy_to_bytes(source.remaining())))
    }
}
