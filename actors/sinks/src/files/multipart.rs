//! Uploads an object whose content arrives in pieces, with one part in memory at a time.

use bytes::Bytes;
use object_store::{
    MultipartUpload, ObjectStoreExt as _, PutPayload, PutPayloadMut, aws::AmazonS3, path::Path,
};
use tokio::{runtime::Handle, sync::mpsc};

/// The smallest part that S3 allows. Some servers need all parts but the last to have the same size.
const PART_BYTES: usize = 5 << 20;

struct Parts {
    pieces: mpsc::Receiver<Bytes>,
    /// The unused end of the last piece.
    rest: Bytes,
}

impl Parts {
    /// Returns a full part, or else all that is left.
    async fn next(&mut self) -> PutPayload {
        let mut part = PutPayloadMut::new();
        while part.content_length() < PART_BYTES {
            if self.rest.is_empty() {
                let Some(piece) = self.pieces.recv().await else {
                    break;
                };
                self.rest = piece;
            }
            let length = self.rest.len().min(PART_BYTES - part.content_length());
            part.push(self.rest.split_to(length));
        }
        part.freeze()
    }
}

/// Aborts an upload that fails or is cancelled, because S3 would keep its parts and charge for them.
struct Unfinished(Option<Box<dyn MultipartUpload>>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some((mut upload, runtime)) = self.0.take().zip(Handle::try_current().ok()) {
            runtime.spawn(async move {
                // The error is not logged, because a response can repeat the session token.
                if upload.abort().await.is_err() {
                    tracing::warn!("cannot abort an incomplete multipart upload to S3");
                }
            });
        }
    }
}

/// Content that is smaller than one part takes a single request.
pub(super) async fn upload(
    client: &AmazonS3,
    key: &Path,
    pieces: mpsc::Receiver<Bytes>,
) -> object_store::Result<()> {
    let rest = Bytes::new();
    let mut parts = Parts { pieces, rest };
    let mut part = parts.next().await;
    if part.content_length() < PART_BYTES {
        return client.put(key, part).await.map(drop);
    }
    let mut unfinished = Unfinished(None);
    let upload = unfinished.0.insert(client.put_multipart(key).await?);
    while part.content_length() > 0 {
        upload.put_part(part).await?;
        part = parts.next().await;
    }
    upload.complete().await?;
    unfinished.0 = None;
    Ok(())
}
