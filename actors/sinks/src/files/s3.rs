//! A store under a prefix of an S3 bucket.

use std::{error::Error, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use object_store::{
    ObjectStore as _, ObjectStoreExt as _, PutMode, RetryConfig, StaticCredentialProvider,
    aws::{AmazonS3, AmazonS3Builder, AwsCredential},
    path::Path,
};
use pgcapture_engine::{
    codes::sink,
    sink::{allow::parse_destination, error::SinkError, settings::option},
};
use tokio::sync::mpsc;

use super::{
    layout, multipart,
    s3_transport::{Transport, error_code},
    store::{OPERATION_TIMEOUT, Store},
};
use crate::{http, sink::Target};

pub(super) const ACCESS_KEY_ID: &str = "access_key_id";
pub(super) const ENDPOINT: &str = "endpoint";
pub(super) const PASSWORD: &str = "password";
pub(super) const REGION: &str = "region";
pub(super) const SESSION_TOKEN: &str = "session_token";

const DEFAULT_REGION: &str = "us-east-1";

/// Retries of one request. The runner retries longer outages, and reports them.
const RETRIES_MAX: usize = 2;
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// S3 allows keys of 1,024 bytes, of which the sink's own paths need up to 250.
const PREFIX_BYTES_MAX: usize = 700;

pub(super) struct Bucket {
    client: AmazonS3,
    name: String,
    prefix: Path,
}

fn is_host_label(text: &str) -> bool {
    let is_allowed = |it: char| matches!(it, 'a'..='z' | '0'..='9' | '-');
    (1..=63).contains(&text.len()) && text.chars().all(is_allowed)
}

fn region(text: &str) -> Result<String, String> {
    match is_host_label(text) {
        true => Ok(text.to_owned()),
        false => Err("expected lower-case letters, digits and hyphens, as in eu-west-1".to_owned()),
    }
}

fn endpoint(text: &str) -> Result<String, String> {
    let url = parse_destination(text.trim())?;
    let is_server = url.username().is_empty() && url.query().is_none() && url.path() == "/";
    match is_server && !text.contains(',') && ["http", "https"].contains(&url.scheme()) {
        true => Ok(url.into()),
        false => {
            Err("expected one URL without a path, such as https://s3.internal:9000".to_owned())
        }
    }
}

fn credential(target: &Target) -> Result<AwsCredential, SinkError> {
    // The signer panics on a value that is not valid in a header.
    let checked = |name: &str, value: Option<&str>| match value.map(str::trim) {
        Some(value) if !value.is_empty() && value.chars().all(|it| it.is_ascii_graphic()) => {
            Ok(value.to_owned())
        }
        Some(_) => Err(SinkError::option(
            name,
            "expected one word of printable ASCII characters",
        )),
        None => Err(SinkError::option(
            name,
            "s3:// needs access_key_id, and the secret key as password; the sink does not use \
             environment variables or instance roles",
        )),
    };
    let key_id = target.options.get(ACCESS_KEY_ID).map(String::as_str);
    let token = target.secrets.get(SESSION_TOKEN);
    Ok(AwsCredential {
        key_id: checked(ACCESS_KEY_ID, key_id)?,
        secret_key: checked(PASSWORD, target.secrets.get(PASSWORD))?,
        token: token
            .map(|token| checked(SESSION_TOKEN, Some(token)))
            .transpose()?,
    })
}

/// Returns the HTTP status and S3's error code from the text of an error, because `object_store`
/// does not export the type that has them.
fn response_of(text: &str) -> Option<(u16, &str)> {
    let status = text.split_once("status code: ");
    let status = status.and_then(|(_, rest)| rest.get(..3)?.parse().ok());
    match (status, error_code(text)) {
        (None, None) => None,
        (status, code) => Some((status.unwrap_or(200), code.unwrap_or_default())),
    }
}

impl Bucket {
    pub(super) fn new(target: &Target) -> Result<Self, SinkError> {
        let name = target.url.host_str().unwrap_or_default();
        if !name.split('.').all(is_host_label) {
            let reason = "a bucket name has only lower-case letters, digits, hyphens and dots";
            return Err(SinkError::option("to", reason));
        }
        let prefix = Path::from_url_path(target.url.path()).ok();
        let prefix = prefix.filter(|it| it.as_ref().len() <= PREFIX_BYTES_MAX);
        let prefix = prefix.ok_or_else(|| {
            let reason = format!(
                "the prefix has an empty segment, a control character or more than \
                 {PREFIX_BYTES_MAX} bytes"
            );
            SinkError::option("to", reason)
        })?;
        let region = option(&target.options, REGION, region)?;
        // With a credential provider of its own, the builder never looks for other credentials.
        let credentials = StaticCredentialProvider::new(credential(target)?);
        let http = http::client(&target.secrets, OPERATION_TIMEOUT)?;
        let builder = AmazonS3Builder::new()
            .with_bucket_name(name)
            .with_region(region.as_deref().unwrap_or(DEFAULT_REGION))
            .with_credentials(Arc::new(credentials))
            .with_http_connector(Transport(http))
            // Hashing a whole file for the signature would block the async runtime.
            .with_unsigned_payload(true)
            .with_disable_bulk_delete(true)
            .with_retry(RetryConfig {
                max_retries: RETRIES_MAX,
                retry_timeout: RETRY_TIMEOUT,
                ..RetryConfig::default()
            });
        let builder = match option(&target.options, ENDPOINT, endpoint)? {
            Some(endpoint) => builder.with_endpoint(endpoint),
            // Amazon's wildcard certificate does not cover a bucket name with a dot.
            None => builder.with_virtual_hosted_style_request(!name.contains('.')),
        };
        Ok(Self {
            client: builder.build().map_err(|it| SinkError::option("to", it))?,
            name: name.to_owned(),
            prefix,
        })
    }

    fn key(&self, path: &str) -> Path {
        let parts = self.prefix.parts();
        parts.chain(path.split('/').map(Into::into)).collect()
    }

    /// Converts an error. A response's body is never quoted, because it can repeat the session token.
    fn error(&self, verb: &str, path: &str, error: &object_store::Error) -> SinkError {
        let subject = format!("cannot {verb} s3://{}/{}", self.name, self.key(path));
        let text = error.to_string();
        let redirect = text.contains("Received redirect").then_some((301, ""));
        let Some((status, name)) = response_of(&text).or(redirect) else {
            let causes = std::iter::successors(Some(error as &dyn Error), |it| (*it).source());
            let cause = causes.last().map_or(text, ToString::to_string);
            return SinkError::new(&sink::UNAVAILABLE, format!("{subject}: {cause}"));
        };
        let (code, advice) = match (status, name) {
            (_, "NoSuchBucket") => (&sink::TARGET_MISSING, "; create the bucket"),
            (507, _) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => {
                (&sink::TARGET_FULL, "")
            }
            (_, "RequestTimeTooSkewed") => (&sink::DENIED, "; synchronize this node's clock"),
            (401 | 403, _) | (_, "AccessDenied" | "ExpiredToken" | "InvalidToken") => (
                &sink::DENIED,
                "; check the keys, and their permission to list, get, put and delete objects",
            ),
            (300..=399, _) | (_, "AuthorizationHeaderMalformed") => (
                &sink::INCOMPATIBLE,
                "; check the options region and endpoint, because redirects are not followed",
            ),
            (501, _) => (&sink::INCOMPATIBLE, ""),
            _ => (&sink::UNAVAILABLE, ""),
        };
        let response = format!("HTTP status {status} {name}");
        SinkError::new(code, format!("{subject}: {}{advice}", response.trim_end()))
    }
}

fn is_missing_key(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. })
        && !matches!(response_of(&error.to_string()), Some((_, "NoSuchBucket")))
}

#[async_trait]
impl Store for Bucket {
    async fn check_writable(&self) -> Result<(), SinkError> {
        // After a crash, the next claim removes this file like any other orphan.
        let path = format!("{}/{}", layout::STAGED, layout::unique_stem(0));
        let content = Bytes::from_static(b"check");
        self.create(&path, "", content.clone()).await?;
        let is_overwritten = self.create(&path, "", content).await;
        self.remove(&path).await?;
        if is_overwritten? {
            let message = "the S3 server ignores If-None-Match, so it cannot fence a second \
                           writer; use a server that supports conditional writes";
            return Err(SinkError::new(&sink::INCOMPATIBLE, message));
        }
        Ok(())
    }

    async fn prepare(&self) -> Result<(), SinkError> {
        Ok(())
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, SinkError> {
        let prefix = self.key(directory);
        let listed = self.client.list_with_delimiter(Some(&prefix)).await;
        let listed = listed.map_err(|error| self.error("list", directory, &error))?;
        let names = listed
            .objects
            .iter()
            .filter_map(|it| it.location.filename());
        Ok(names.map(str::to_owned).collect())
    }

    async fn read(&self, path: &str) -> Result<Option<Bytes>, SinkError> {
        let content = async { self.client.get(&self.key(path)).await?.bytes().await };
        match content.await {
            Ok(content) => Ok(Some(content)),
            Err(error) if is_missing_key(&error) => Ok(None),
            Err(error) => Err(self.error("read", path, &error)),
        }
    }

    async fn write(&self, path: &str, content: Bytes) -> Result<(), SinkError> {
        let written = self.client.put(&self.key(path), content.into()).await;
        written
            .map(drop)
            .map_err(|error| self.error("write", path, &error))
    }

    async fn write_pieces(
        &self,
        path: &str,
        pieces: mpsc::Receiver<Bytes>,
    ) -> Result<(), SinkError> {
        let written = multipart::upload(&self.client, &self.key(path), pieces).await;
        written.map_err(|error| self.error("write", path, &error))
    }

    async fn create(&self, path: &str, _: &str, content: Bytes) -> Result<bool, SinkError> {
        let (key, options) = (self.key(path), PutMode::Create.into());
        match self.client.put_opts(&key, content.into(), options).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.error("create", path, &error)),
        }
    }

    async fn copy(&self, from: &str, to: &str) -> Result<(), SinkError> {
        let copied = self.client.copy(&self.key(from), &self.key(to)).await;
        copied.map_err(|error| self.error("copy to", to, &error))
    }

    async fn remove(&self, path: &str) -> Result<(), SinkError> {
        match self.client.delete(&self.key(path)).await {
            Err(error) if !is_missing_key(&error) => Err(self.error("remove", path, &error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}
