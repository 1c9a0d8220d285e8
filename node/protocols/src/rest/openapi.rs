//! Generates the OpenAPI 3.1 document: paths from the route table, and schemas from the types in `bodies`.

use krita_net::http::{OutgoingBody, Response};
use krita_node_machine::versions::VERSION_MAX;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::bodies::document::Document;
use super::bodies::error::ErrorBody;
use super::response::{self, BYTES};
use super::routes::{
    Access, Class, Content, IDEMPOTENCY_CANCEL, IDEMPOTENCY_KEY, IDEMPOTENCY_TTL, Kind, Location, Operation,
    Parameter, ResponseSpec, Route,
};

/// A parameter of every operation that takes an application's token.
const VERSION_FLOOR: Parameter = Parameter::header(
    "Krita-Version-Floor",
    Kind::Pattern("^[0-9]{1,16}$", 1),
    "The highest floor or version that the client has received, or 0. A write commits above it.",
);

/// A parameter of every operation that may change something.
const ATTEMPT_DEADLINE: Parameter = Parameter::header(
    "Krita-Attempt-Deadline",
    Kind::Pattern("^[0-9]{1,16}$", 1),
    "The log time in milliseconds at which the client stops waiting for this attempt, or 0. A request that arrives \
     later fails with 503. The response has the log time in Krita-Log-Time.",
);

/// A parameter of every operation that changes the cluster metadata.
const CHANGE_ID: Parameter = Parameter::header(
    "Krita-Change-Id",
    Kind::Pattern("^[0-9]{1,13}-[0-9a-f]{1,16}$", 3),
    "The current time in milliseconds, a hyphen and a random number. Requests with the same ID are applied at most \
     once.",
);

/// `GET /v1/openapi.json`.
pub(crate) fn serve(routes: impl Iterator<Item = &'static Route>) -> Response<OutgoingBody> {
    response::ok(&Document(document(routes)))
}

/// Collects the schemas of the bodies. Requests and responses need separate generators: an `Option` field may be
/// omitted from a request, but is always present in a response.
struct Schemas {
    requests: SchemaGenerator,
    responses: SchemaGenerator,
}

impl Schemas {
    fn new() -> Self {
        let settings = SchemaSettings::draft2020_12()
            .with(|settings| settings.definitions_path = "/components/schemas".into())
            .with_transform(RecursiveTransform(use_openapi_integer_format))
            .with_transform(RecursiveTransform(unwrap_description))
            .with_transform(RecursiveTransform(remove_default));
        Self {
            requests: settings.clone().for_deserialize().into_generator(),
            responses: settings.for_serialize().into_generator(),
        }
    }

    fn into_components(mut self) -> Map<String, Value> {
        let mut schemas = self.requests.take_definitions(true);
        for (name, schema) in self.responses.take_definitions(true) {
            let known = schemas.entry(&name).or_insert_with(|| schema.clone());
            assert_eq!(*known, schema, "{name} must have the same schema in requests and responses");
        }
        name_operations(&mut schemas);
        schemas
    }
}

/// Gives the forms of a batch operation names of their own, such as `PutOperation` for `{"op": "put", ...}` and
/// `PutFields` for the object in `{"put": {...}}`. Code generators fail on objects that are nested in a union.
fn name_operations(schemas: &mut Map<String, Value>) {
    let mut named = Vec::new();
    for form in schemas["Operation"]["oneOf"].as_array_mut().expect("an enum's schema is a oneOf") {
        let (name, schema) = match form.pointer("/properties/op/const").and_then(Value::as_str) {
            Some(operation) => (format!("{}Operation", camel_case(operation)), form),
            None => {
                let fields = form["properties"].as_object_mut().and_then(|fields| fields.iter_mut().next());
                let (operation, fields) = fields.expect("a nested form has one field");
                (format!("{}Fields", camel_case(operation)), fields)
            }
        };
        let reference = json!({ "$ref": format!("#/components/schemas/{name}") });
        named.push((name, std::mem::replace(schema, reference)));
    }
    for (name, schema) in named {
        let known = schemas.insert(name, schema);
        assert!(known.is_none(), "the name of an operation's schema is taken");
    }
}

fn camel_case(name: &str) -> String {
    name.split('_').map(|word| word[..1].to_ascii_uppercase() + &word[1..]).collect()
}

/// Replaces an integer's format. schemars uses Rust's type names, but code generators know only `int32` and `int64`.
fn use_openapi_integer_format(schema: &mut Schema) {
    if schema.as_object().is_some_and(is_integer) {
        let format = integer_format(schema.get("maximum").and_then(Value::as_u64).unwrap_or(u64::MAX));
        schema.insert("format".to_owned(), json!(format));
    }
}

fn is_integer(schema: &Map<String, Value>) -> bool {
    match schema.get("type") {
        Some(Value::Array(types)) => types.iter().any(|name| name == "integer"),
        other => other.is_some_and(|name| name == "integer"),
    }
}

fn integer_format(maximum: u64) -> &'static str {
    if i32::try_from(maximum).is_ok() { "int32" } else { "int64" }
}

/// Removes the line breaks of a doc comment.
fn unwrap_description(schema: &mut Schema) {
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace('\n', " ");
    }
}

/// Removes `default` from a schema, because some code generators make such a field mandatory in the client's types.
fn remove_default(schema: &mut Schema) {
    schema.remove("default");
}

fn document(routes: impl Iterator<Item = &'static Route>) -> Value {
    let mut schemas = Schemas::new();
    let mut paths = Map::new();
    for route in routes {
        let mut item = Map::new();
        for operation in route.operations {
            item.insert(operation.method.to_ascii_lowercase(), operation_object(operation, &mut schemas));
        }
        paths.insert(route.path.to_owned(), Value::Object(item));
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Krita",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "REST API of Krita, a distributed key-value database with transactions. Any request may \
                            name its cluster in the header Krita-Cluster, or give its cluster_id from /v1/cluster in \
                            Krita-Cluster-Id. A node of another cluster rejects the request.",
            "license": { "name": "MIT", "identifier": "MIT" },
        },
        "servers": [{ "url": "/" }],
        "paths": paths,
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "schemas": schemas.into_components(),
        },
    })
}

fn operation_object(operation: &Operation, schemas: &mut Schemas) -> Value {
    let mut object = Map::new();
    object.insert("operationId".to_owned(), json!(operation.id));
    object.insert("summary".to_owned(), json!(operation.summary));
    object.insert("description".to_owned(), json!(operation.description));
    let security = match operation.access {
        Access::Token | Access::Monitor => json!([{ "token": [] }]),
        Access::Open => json!([{}, { "token": [] }]),
    };
    object.insert("security".to_owned(), security);
    let floor = (operation.access == Access::Token).then_some(&VERSION_FLOOR);
    let ttl = operation.has_header(IDEMPOTENCY_KEY.name).then_some(&IDEMPOTENCY_TTL);
    let deadline = (!matches!(operation.method, "GET" | "HEAD")).then_some(&ATTEMPT_DEADLINE);
    let change_id = (operation.class == Class::MetadataChange).then_some(&CHANGE_ID);
    let common = [floor, ttl, ttl.and(Some(&IDEMPOTENCY_CANCEL)), deadline, change_id].into_iter().flatten();
    let parameters: Vec<Value> = operation.parameters.iter().chain(common).map(parameter_object).collect();
    if !parameters.is_empty() {
        object.insert("parameters".to_owned(), json!(parameters));
    }
    if !operation.body.is_empty() {
        object.insert(
            "requestBody".to_owned(),
            json!({ "required": true, "content": content(operation.body, &mut schemas.requests) }),
        );
    }
    let mut responses = Map::new();
    for spec in operation.responses {
        let mut response = response_object(spec, &mut schemas.responses);
        if let Some(floor) = floor {
            let description = "The floor for later requests, if this request had one.";
            response["headers"][floor.name] =
                json!({ "description": description, "schema": parameter_object(floor)["schema"] });
        }
        responses.insert(spec.status.to_string(), response);
    }
    let reused_key = operation.has_header(IDEMPOTENCY_KEY.name).then_some(&422);
    for status in operation.errors.iter().chain(reused_key) {
        let is_head = operation.method == "HEAD";
        responses
            .entry(status.to_string())
            .or_insert_with(|| error_object(*status, is_head, &mut schemas.responses));
    }
    object.insert("responses".to_owned(), Value::Object(responses));
    Value::Object(object)
}

fn parameter_object(parameter: &Parameter) -> Value {
    let location = match parameter.location {
        Location::Path => "path",
        Location::Query => "query",
        Location::Header => "header",
    };
    let schema = match parameter.kind {
        Kind::Text { min, max } => json!({ "type": "string", "minLength": min, "maxLength": max }),
        Kind::Pattern(pattern, min) => json!({ "type": "string", "pattern": pattern, "minLength": min }),
        Kind::Number { min, max } => {
            json!({ "type": "integer", "format": integer_format(max.into()), "minimum": min, "maximum": max })
        }
        Kind::LargeNumber => {
            json!({ "type": "integer", "format": "int64", "minimum": 0, "maximum": VERSION_MAX })
        }
        Kind::Switch => json!({ "type": "boolean" }),
        Kind::Flag => json!({ "type": "string", "enum": ["", "true", "false"] }),
        Kind::OneOf(words) => json!({ "type": "string", "enum": words }),
    };
    json!({
        "name": parameter.name,
        "in": location,
        "required": parameter.is_required,
        "description": parameter.description,
        "schema": schema,
    })
}

fn content(content: &[Content], generator: &mut SchemaGenerator) -> Value {
    let media_types = content.iter().map(|Content { media_type, schema }| {
        // Code generators need an explicit schema for raw bytes. They also need the schema that accepts any JSON value
        // to be written as `{}`, not `true`.
        let schema = match schema {
            Some(schema) => Value::Object(schema(generator).ensure_object().clone()),
            None if *media_type == BYTES => json!({ "type": "string", "format": "binary" }),
            None => return ((*media_type).to_owned(), json!({})),
        };
        ((*media_type).to_owned(), json!({ "schema": schema }))
    });
    Value::Object(media_types.collect())
}

fn response_object(spec: &ResponseSpec, generator: &mut SchemaGenerator) -> Value {
    let mut object = Map::from_iter([("description".to_owned(), json!(spec.description))]);
    if !spec.content.is_empty() {
        object.insert("content".to_owned(), content(spec.content, generator));
    }
    if spec.has_etag {
        let etag = json!({
            "description": "The key's version, in double quotes.",
            "schema": { "type": "string", "pattern": "^\"[1-9][0-9]*\"$" },
        });
        object.insert("headers".to_owned(), json!({ "ETag": etag }));
    }
    Value::Object(object)
}

fn error_object(status: u16, is_head: bool, generator: &mut SchemaGenerator) -> Value {
    let description = match status {
        400 => "The request is malformed or exceeds a limit.",
        401 => "The token is missing or invalid.",
        403 => "The token lacks the required permission.",
        404 => "The key or other resource in the path does not exist.",
        406 => "The response is not available in a media type that the Accept header allows.",
        408 => "The request body did not arrive in time.",
        409 => {
            "An add is out of bounds or overflows, the value is not an integer or not JSON, or the receipt of a job is \
             no longer valid. Nothing was applied."
        }
        410 => "The snapshot has ended, or the changes after the starting point of a watch are not stored.",
        412 => "The condition failed; current_version is the key's current version. Nothing was applied.",
        413 => "The request body is too large.",
        415 => "The request body has an unsupported Content-Type or Content-Encoding.",
        421 => "The request names a different cluster.",
        422 => "The idempotency key was already used for a different request, which may have been applied.",
        429 => "The node is overloaded, or a queue is full: see `retry`. This attempt was not applied.",
        431 => "The URL and headers are too large. The response has no body.",
        503 => {
            "The shard has no quorum or no leader, or the node is not ready. This attempt was not applied."
        }
        504 => "The deadline passed before the request was executed. This attempt was not applied.",
        507 => {
            "The disk is full, or sessions or idempotency keys are at their limit. This attempt was not applied."
        }
        520 => {
            "The outcome is unknown: the write may have been applied, or may still be. Resolve it with POST /v1/settle."
        }
        _ => "Internal error or data corruption on the node.",
    };
    let mut object = Map::from_iter([("description".to_owned(), json!(description))]);
    // The HTTP layer sends 431 without a body, before the request reaches the REST front end.
    if !is_head && status != 431 {
        object.insert("content".to_owned(), content(&[Content::json::<ErrorBody>()], generator));
    }
    Value::Object(object)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rest::route_table::routes;

    /// Collects the target of every `$ref` below `value`.
    fn references(value: &Value, found: &mut Vec<String>) {
        match value {
            Value::Object(object) => {
                for (name, value) in object {
                    match (name.as_str(), value) {
                        ("$ref", Value::String(target)) => found.push(target.clone()),
                        _ => references(value, found),
                    }
                }
            }
            Value::Array(values) => values.iter().for_each(|value| references(value, found)),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }

    #[test]
    fn every_reference_resolves_and_every_schema_is_used() {
        let document = document(routes());
        let mut found = Vec::new();
        references(&document, &mut found);
        for target in &found {
            let pointer = target.strip_prefix('#').expect("references stay within the document");
            assert!(document.pointer(pointer).is_some(), "{target}");
        }
        for name in document["components"]["schemas"].as_object().unwrap().keys() {
            let target = format!("#/components/schemas/{name}");
            assert!(found.contains(&target), "{name} is unused");
        }
    }

    /// Checks every integer below `value`, and returns how many there are.
    fn check_integers(value: &Value) -> usize {
        match value {
            Value::Object(schema) if is_integer(schema) => {
                let fits_32_bits =
                    value["maximum"].as_f64().is_some_and(|maximum| maximum <= f64::from(i32::MAX));
                assert_eq!(value["format"], if fits_32_bits { "int32" } else { "int64" }, "{value}");
                1
            }
            Value::Object(object) => object.values().map(check_integers).sum(),
            Value::Array(values) => values.iter().map(check_integers).sum(),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 0,
        }
    }

    #[test]
    fn every_integer_has_a_format_that_holds_its_values() {
        let document = document(routes());
        assert!(check_integers(&document) > 200);
        assert_eq!(document["components"]["schemas"]["Item"]["properties"]["version"]["format"], "int64");
    }

    #[test]
    fn openapi_document_lists_every_route_with_unique_operation_ids() {
        let document = document(routes());
        let mut ids = Vec::new();
        for route in routes() {
            for operation in route.operations {
                let object = &document["paths"][route.path][operation.method.to_ascii_lowercase()];
                assert_eq!(object["operationId"], operation.id);
                assert!(!ids.contains(&operation.id), "{} is a duplicate", operation.id);
                ids.push(operation.id);
            }
        }
    }
}
