//! Generates the OpenAPI description from the endpoints and the schemas of their views.

use pgcapture_api::diagnostic::DiagnosticView;
use schemars::{Schema, generate::SchemaSettings};
use serde_json::{Map, Value, json};

use super::endpoint::Endpoint;

pub(super) fn describe(endpoints: &[Endpoint]) -> Value {
    let settings = SchemaSettings::draft2020_12().for_serialize();
    let mut schemas = settings
        .with(|it| it.definitions_path = "/components/schemas".into())
        .into_generator();
    let error = schemas.subschema_for::<DiagnosticView>();
    let paths = endpoints.iter().map(|endpoint| {
        let summary = match endpoint.command {
            "" => "The verdict of the console's overview".to_owned(),
            command => format!("The JSON of `pgcapture {command} -o json`"),
        };
        let operation = json!({
            "operationId": format!("get{}", endpoint.path.replace('/', "_").replace(['{', '}'], "")),
            "summary": summary,
            "parameters": parameters(endpoint),
            "responses": {
                "200": response("The current status", &(endpoint.schema)(&mut schemas)),
                "default": response("An error code, a message and the next step", &error),
            },
        });
        (endpoint.path.to_owned(), json!({ "get": operation }))
    });
    let paths: Map<_, _> = paths.collect();
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "pgcapture",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The status of a pgcapture cluster. Later releases may add fields, values and endpoints.",
        },
        "servers": [{ "url": "/api/v1" }],
        "security": [{ "token": [] }, { "certificate": [] }, {}],
        "paths": paths,
        "components": {
            "schemas": schemas.take_definitions(true),
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer" },
                "certificate": { "type": "mutualTLS" },
            },
        },
    })
}

fn parameters(endpoint: &Endpoint) -> Vec<Value> {
    let text = json!({ "type": "string" });
    let name = endpoint.path.split(['{', '}']).nth(1);
    let name =
        name.map(|name| json!({ "name": name, "in": "path", "required": true, "schema": text }));
    let query = endpoint.parameters.iter();
    let query = query.map(|(name, about)| json!({ "name": name, "in": "query", "description": about, "schema": text }));
    name.into_iter().chain(query).collect()
}

fn response(description: &str, schema: &Schema) -> Value {
    json!({ "description": description, "content": { "application/json": { "schema": schema } } })
}
