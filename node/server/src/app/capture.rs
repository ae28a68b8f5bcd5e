//! Single-source mode: captures one source until it halts permanently.

use std::sync::Arc;

use pgcapture_actors::agent::Diagnostic;
use pgcapture_engine::codes;
use tokio_util::sync::CancellationToken;

use super::Node;
use crate::sources::Definition;

impl Node {
    /// Captures a source using the first usable definition, or resumes the existing source.
    ///
    /// Returns the reason once capture halts permanently. Transient errors are retried.
    ///
    /// Dropping this future does not cancel setup in PostgreSQL. Setup either completes or is
    /// abandoned at node shutdown.
    pub async fn capture(&self, definitions: Vec<Definition>) -> Diagnostic {
        let sources = Arc::clone(&self.context.sources);
        let added = self.context.operations.spawn(async move {
            let definition = sources.choose(definitions).await?;
            sources.add(definition, &CancellationToken::new()).await
        });
        match added.await {
            Ok(Ok(source)) => self.context.sources.halted(&source.name).await,
            Ok(Err(error)) => Diagnostic {
                code: error.error_code().code,
                text: error.to_string(),
                next: error.next().to_owned(),
            },
            Err(error) => {
                let failed = &codes::node::STORE_FAILED;
                Diagnostic {
                    code: failed.code,
                    text: format!("the task for the source did not complete: {error}"),
                    next: failed.next.to_owned(),
                }
            }
        }
    }
}
