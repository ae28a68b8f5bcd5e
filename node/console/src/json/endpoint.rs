//! One endpoint of the JSON API. Its route and its description come from the same value.

use futures_util::future::BoxFuture;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Serialize;
use serde_json::Value;
use tonic::Status;

use crate::{error::Error, visit::Visit};

/// An endpoint's handler. It takes the request and the object name from the URL path, which is empty for a list.
type Call = dyn Fn(Visit, String) -> BoxFuture<'static, Result<Value, Error>> + Send + Sync;

pub(super) struct Endpoint {
    /// The path below `/api/v1`, with at most one parameter in braces.
    pub(super) path: &'static str,
    /// The command that prints the same JSON, or empty.
    pub(super) command: &'static str,
    /// The name and the description of each query parameter.
    pub(super) parameters: &'static [(&'static str, &'static str)],
    pub(super) schema: fn(&mut SchemaGenerator) -> Schema,
    pub(super) call: Box<Call>,
}

impl Endpoint {
    pub(super) fn new<T, F>(
        path: &'static str,
        command: &'static str,
        call: fn(Visit, String) -> F,
    ) -> Self
    where
        T: Serialize + JsonSchema,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let call = move |visit, name| -> BoxFuture<'static, Result<Value, Error>> {
            Box::pin(async move {
                let view = call(visit, name).await?;
                serde_json::to_value(view)
                    .map_err(|error| Status::internal(error.to_string()).into())
            })
        };
        Self {
            path,
            command,
            parameters: &[],
            schema: SchemaGenerator::subschema_for::<T>,
            call: Box::new(call),
        }
    }

    pub(super) fn with(self, parameters: &'static [(&'static str, &'static str)]) -> Self {
        Self { parameters, ..self }
    }
}
