//! A node that serves one database per tenant. The uri `acme|search` is the consumer `search` of the database `acme`.
//!
//! `SERVER=postgres://pgcapture@db.internal TENANTS=acme,globex cargo run --example tenants -- -c pgcapture.toml`

use std::{env, process::ExitCode};

use anyhow::{Context as _, Result};
use pgcapture_node::embed::{
    DumpSource, ReplicaKind, Route, SourceResolver, SourceSection, SubscriptionId, async_trait,
    run_node,
};

#[derive(Debug)]
struct Tenants {
    server: String,
    /// A real program would look tenants up in its own database.
    names: Vec<String>,
}

#[async_trait]
impl SourceResolver for Tenants {
    async fn changes(&self, uri: &str) -> Result<Option<Route>> {
        let is_tenant = |(tenant, _): &(&str, &str)| self.names.iter().any(|name| name == tenant);
        let route = |(tenant, consumer): (&str, &str)| Route {
            subscription: SubscriptionId {
                stream: tenant.to_owned(),
                consumer: consumer.to_owned(),
            },
            // The node creates the slot and the publication when the tenant's first client connects.
            source: Some(SourceSection {
                url: format!("{}/{tenant}", self.server),
                ..SourceSection::default()
            }),
        };
        Ok(uri.split_once('|').filter(is_tenant).map(route))
    }

    async fn dumps(&self, subscription: &SubscriptionId) -> Result<DumpSource> {
        Ok(DumpSource::Database {
            url: format!("{}/{}", self.server, subscription.stream),
            password: None,
            kind: ReplicaKind::Source,
        })
    }
}

fn main() -> Result<ExitCode> {
    let server = env::var("SERVER").context("set SERVER to the PostgreSQL URL")?;
    let names = env::var("TENANTS").context("set TENANTS to a list of databases")?;
    let names = names.split(',').map(str::to_owned).collect();
    run_node(Tenants { server, names })
}
