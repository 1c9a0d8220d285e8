//! The table of routes as an OpenAPI 3.1 document. The shapes of bodies are stated here, and held to what the node
//! really sends by the tests that run a checker against a cluster.

use krita_net::http::{OutgoingBody, Response, StatusCode};
use krita_proto::routing::{BATCH_OPERATIONS_MAX, KEY_BYTES_MAX, TRANSACTION_RANGE_KEYS_MAX};
use serde_json::{Map, Value, json};

use super::answer;
use super::routes::{Access, Answer, Kind, Location, Operation, Parameter, routes};

/// `GET /v1/openapi.json`.
pub(crate) fn answer() -> Response<OutgoingBody> {
    answer::json(StatusCode::OK, &document())
}

/// The whole document.
pub(crate) fn document() -> Value {
    let mut paths = Map::new();
    for route in routes() {
        let mut item = Map::new();
        for operation in route.operations {
            item.insert(operation.method.to_ascii_lowercase(), operation_object(operation));
        }
        paths.insert(route.path.to_owned(), Value::Object(item));
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Krita",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "REST API of Krita, a distributed key-value database with transactions.",
            "license": { "name": "MIT", "identifier": "MIT" },
        },
        "servers": [{ "url": "/" }],
        "paths": paths,
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "schemas": schemas(),
        },
    })
}

fn operation_object(operation: &Operation) -> Value {
    let mut object = Map::new();
    object.insert("operationId".to_owned(), json!(operation.id));
    object.insert("summary".to_owned(), json!(operation.summary));
    object.insert("description".to_owned(), json!(operation.description));
    let security = match operation.access {
        Access::Token | Access::Monitor => json!([{ "token": [] }]),
        Access::Open => json!([{}, { "token": [] }]),
    };
    object.insert("security".to_owned(), security);
    if !operation.parameters.is_empty() {
        let parameters: Vec<Value> = operation.parameters.iter().map(parameter_object).collect();
        object.insert("parameters".to_owned(), json!(parameters));
    }
    if !operation.body.is_empty() {
        object.insert(
            "requestBody".to_owned(),
            json!({ "required": true, "content": content(operation.body) }),
        );
    }
    let mut responses = Map::new();
    for answer in operation.answers {
        responses.insert(answer.status.to_string(), answer_object(answer));
    }
    for status in operation.errors {
        let is_head = operation.method == "HEAD";
        responses.entry(status.to_string()).or_insert_with(|| error_object(*status, is_head));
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
        Kind::Text { least, most } => json!({ "type": "string", "minLength": least, "maxLength": most }),
        Kind::Pattern(pattern, least) => json!({ "type": "string", "pattern": pattern, "minLength": least }),
        Kind::Number { least, most } => json!({ "type": "integer", "minimum": least, "maximum": most }),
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

fn content(forms: &[(&str, &str)]) -> Value {
    let forms = forms.iter().map(|(media_type, schema)| {
        let schema = match *schema {
            // OpenAPI 3.1: bytes have no schema.
            "Bytes" => json!({}),
            name => json!({ "schema": { "$ref": format!("#/components/schemas/{name}") } }),
        };
        ((*media_type).to_owned(), schema)
    });
    Value::Object(forms.collect())
}

fn answer_object(answer: &Answer) -> Value {
    let mut object = Map::from_iter([("description".to_owned(), json!(answer.description))]);
    if !answer.forms.is_empty() {
        object.insert("content".to_owned(), content(answer.forms));
    }
    if answer.has_etag {
        let etag = json!({
            "description": "The key's version, in double quotes.",
            "schema": { "type": "string", "pattern": "^\"[1-9][0-9]*\"$" },
        });
        object.insert("headers".to_owned(), json!({ "ETag": etag }));
    }
    Value::Object(object)
}

fn error_object(status: u16, is_head: bool) -> Value {
    let description = match status {
        400 => "The request is malformed or exceeds a limit.",
        401 => "The token is missing or invalid.",
        403 => "The token lacks the required permission.",
        404 => "The key or other resource in the path does not exist.",
        406 => "The response is not available in a media type that the Accept header allows.",
        408 => "The request body did not arrive in time.",
        412 => "The condition failed; current_version is the key's current version. Nothing was applied.",
        413 => "The request body is too large.",
        415 => "The request body has an unsupported Content-Type or Content-Encoding.",
        421 => "The request names a different cluster.",
        429 => "The node is overloaded: retry after the time in Retry-After. Nothing was applied.",
        431 => "The URL and headers are too large. The response has no body.",
        503 => "The shard has no quorum or no leader, or the node is not ready. Nothing was applied.",
        504 => "The deadline passed before the request was executed. Nothing was applied.",
        507 => "The disk is full or the session limit is reached. Nothing was applied.",
        520 => {
            "The outcome is unknown: the write may have been applied, or may still be. Resolve it with POST /v1/settle."
        }
        _ => "Internal error or data corruption on the node.",
    };
    let mut object = Map::from_iter([("description".to_owned(), json!(description))]);
    // HTTP itself answers 431, before anything knows of REST.
    if !is_head && status != 431 {
        object.insert("content".to_owned(), content(&[("application/json", "Error")]));
    }
    Value::Object(object)
}

fn schemas() -> Value {
    let mut schemas = data_schemas();
    schemas.extend(batch_schemas());
    schemas.extend(cluster_schemas());
    schemas.extend(change_schemas());
    schemas.extend(access_schemas());
    Value::Object(schemas)
}

fn members(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(members) => members,
        _ => unreachable!("every list of schemas is an object"),
    }
}

/// An object with all of these members, and no others.
fn object(properties: Value) -> Value {
    let required: Vec<&str> =
        properties.as_object().into_iter().flatten().map(|(name, _)| name.as_str()).collect();
    json!({ "type": "object", "required": required, "additionalProperties": false, "properties": properties })
}

/// What was read, with what is said of it only where no quorum confirmed it.
fn perhaps_stale(properties: Value) -> Value {
    let mut schema = object(properties);
    schema["properties"]["stale"] =
        json!({ "const": true, "description": "The read was not confirmed by a quorum and may be stale." });
    schema["properties"]["applied_index"] = json!({
        "type": "integer", "minimum": 1,
        "description": "Index of the last entry in the shard's log that the read reflects.",
    });
    schema
}

fn base64() -> Value {
    json!({ "type": "string", "contentEncoding": "base64", "pattern": BASE64_PATTERN })
}

/// Whole groups of four, the last perhaps padded.
const BASE64_PATTERN: &str = "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$";

/// A whole number from `least` up.
fn whole(least: u32, description: &str) -> Value {
    json!({ "type": "integer", "minimum": least, "description": description })
}

fn version() -> Value {
    whole(
        0,
        "A number that grows with every write to the key and is never reused; 0 = the key does not exist.",
    )
}

fn data_schemas() -> Map<String, Value> {
    let text = json!({
        "type": ["string", "null"],
        "description": "The bytes as text; null if they are not UTF-8 or are longer than 1 MiB.",
    });
    let item = json!({
        "type": "object",
        "required": ["key", "key_base64", "version"],
        "additionalProperties": false,
        "properties": {
            "key": text, "key_base64": base64(), "value": text, "value_base64": base64(), "version": version(),
        },
    });
    members(json!({
        "Anything": { "type": "object" },
        "Error": object(json!({ "error": { "$ref": "#/components/schemas/ErrorDetail" } })),
        "ErrorDetail": {
            "type": "object",
            "required": ["code", "name", "message", "action"],
            "additionalProperties": false,
            "properties": {
                "code": whole(0, "Stable error code; 0 = NOT_FOUND (the key does not exist)."),
                "name": { "type": "string", "description": "Stable error name." },
                "message": {
                    "type": "string",
                    "description": "Human-readable description. The wording may change between releases.",
                },
                "action": { "type": "string", "description": "Suggested next step." },
                "retry_after_ms": { "type": "integer", "minimum": 1 },
                "current_version": whole(0, "CONDITION_FAILED: the key's current version; 0 = the key does not exist."),
                "operation": whole(0, "CONDITION_FAILED: zero-based position of the operation that failed."),
                "leader_node": { "type": "integer", "minimum": 1 },
                "stale": { "type": "boolean", "description": "NOT_FOUND: the read was not confirmed by a quorum." },
                "applied_index": whole(0, "With stale: the log index that the read reflects."),
                "log_time_ms": whole(1, "UNKNOWN_OUTCOME: this attempt was not applied; an earlier one may have been."),
            },
        },
        "Item": item,
        "Written": object(json!({ "version": version() })),
        "Deleted": object(json!({ "existed": { "type": "boolean" }, "version": version() })),
        "Page": object(json!({
            "items": { "type": "array", "items": { "$ref": "#/components/schemas/Item" } },
            "cursor": {
                "type": ["string", "null"],
                "description": "Pass this as the cursor parameter to get the next page; null at the end of the range.",
            },
            "versions": { "type": "array", "items": { "$ref": "#/components/schemas/ShardVersion" } },
            "check_range": { "$ref": "#/components/schemas/CheckedRange" },
        })),
        "CheckedRange": checked_range(),
        "ShardVersion": object(json!({
            "shard": whole(1, "The shard whose items, in this page and later pages, this entry describes."),
            "applied_index": whole(0, "Index of the last entry in the shard's log that the items reflect."),
            "newer": { "type": "boolean", "description": "Earlier pages may show this shard at an earlier log index." },
            "stale": { "type": "boolean", "description": "The read was not confirmed by a quorum and may be stale." },
        })),
        "PutBody": one_of_each(&[&["value", "value_base64"]], Conditions::OfKey),
    }))
}

/// What a page has shown, to be given back as an operation of an atomic batch.
fn checked_range() -> Value {
    let text = json!({ "type": ["string", "null"] });
    let base64 =
        json!({ "type": ["string", "null"], "contentEncoding": "base64", "pattern": BASE64_PATTERN });
    json!({
        "type": "object",
        "description": "The range that a scan page covered. Pass it as `check_range` in an atomic batch to require \
                        that the range has not changed.",
        "additionalProperties": false,
        "required": ["keys", "digest"],
        "properties": {
            "start": text, "start_base64": base64, "end": text, "end_base64": base64,
            "keys": { "type": "integer", "minimum": 0, "maximum": TRANSACTION_RANGE_KEYS_MAX },
            "digest": { "type": "string", "pattern": "^[0-9a-f]{16}$" },
        },
        "not": { "anyOf": [
            { "properties": { "start": { "type": "string" }, "start_base64": { "type": "string" } },
              "required": ["start", "start_base64"] },
            { "properties": { "end": { "type": "string" }, "end_base64": { "type": "string" } },
              "required": ["end", "end_base64"] },
        ] },
    })
}

/// Which conditions an object may state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Conditions {
    None,
    /// The version or the value: for a key to be absent, a PUT has a header.
    OfKey,
    /// Also `if_absent`.
    OfOperation,
}

/// An object with exactly one of each of these pairs (text or base64), and perhaps with a condition. What is null
/// counts as left out.
fn one_of_each(pairs: &[&[&str; 2]], conditions: Conditions) -> Value {
    let given =
        |name: &str| json!({ "required": [name], "properties": { name: { "type": ["string", "integer"] } } });
    let mut properties = Map::new();
    let mut all = Vec::new();
    for [text, base64_name] in pairs {
        all.push(json!({ "oneOf": [given(text), given(base64_name)] }));
        let mut schemas = [or_null(json!({ "type": "string" })), or_null(base64())];
        if *text == "key" {
            // Characters: of several bytes each, fewer fit.
            for (schema, [least, most]) in
                schemas.iter_mut().zip([[1, KEY_BYTES_MAX], [4, KEY_BYTES_MAX.div_ceil(3) * 4]])
            {
                schema["minLength"] = json!(least);
                schema["maxLength"] = json!(most);
            }
        }
        let [text_schema, base64_schema] = schemas;
        properties.insert((*text).to_owned(), text_schema);
        properties.insert((*base64_name).to_owned(), base64_schema);
    }
    if conditions != Conditions::None {
        let names = ["if_version", "if_value", "if_value_base64"];
        let version = json!({ "type": "integer", "minimum": 0, "maximum": u64::MAX });
        let schemas = [version, json!({ "type": "string" }), base64()];
        properties.extend(names.map(str::to_owned).into_iter().zip(schemas.map(or_null)));
        let one_at_most = [[0, 1], [0, 2], [1, 2]].map(|pair| pair.map(|place| given(names[place])));
        all.extend(one_at_most.map(|pair| json!({ "not": { "allOf": pair } })));
        if conditions == Conditions::OfOperation {
            properties.insert("if_absent".to_owned(), json!({ "type": "boolean" }));
            // It may be false beside others.
            let absent =
                json!({ "required": ["if_absent"], "properties": { "if_absent": { "const": true } } });
            all.push(json!({ "not": { "allOf": [absent, { "anyOf": names.map(given) }] } }));
        }
    }
    json!({ "type": "object", "additionalProperties": false, "properties": properties, "allOf": all })
}

/// The same, or null.
fn or_null(mut schema: Value) -> Value {
    schema["type"] = json!([schema["type"], "null"]);
    schema
}

/// The same operation with its name beside its fields.
fn named(op: &str, mut fields: Value) -> Value {
    fields["properties"]["op"] = json!({ "const": op });
    fields["required"] = json!(["op"]);
    fields
}

fn named_range() -> Value {
    let mut range = checked_range();
    range["properties"]["op"] = json!({ "const": "check_range" });
    range["required"] = json!(["op", "keys", "digest"]);
    range
}

fn batch_schemas() -> Map<String, Value> {
    let key: &[&str; 2] = &["key", "key_base64"];
    let value: &[&str; 2] = &["value", "value_base64"];
    let text = json!({ "type": ["string", "null"] });
    let shard = json!({ "type": "integer", "minimum": 1 });
    members(json!({
        "BatchBody": {
            "type": "object",
            "additionalProperties": false,
            "required": ["operations"],
            "properties": {
                "atomic": {
                    "type": "boolean",
                    "description": "Run the batch as one transaction across all shards: either every operation is \
                        applied or none is. Gets cannot be mixed with other operations.",
                },
                "operations": {
                    "type": "array",
                    "minItems": 1,
                    "maxItems": BATCH_OPERATIONS_MAX,
                    "items": { "$ref": "#/components/schemas/Operation" },
                },
            },
        },
        "Operation": {
            "description": "One operation, written as `{\"put\": {...}}` or as `{\"op\": \"put\", ...}`. A key must \
                            not appear twice in a batch. A check changes nothing: the atomic batch is applied only if \
                            its condition holds. In an atomic batch, a condition must not be null.",
            "oneOf": [
                object(json!({ "put": one_of_each(&[key, value], Conditions::OfOperation) })),
                object(json!({ "delete": one_of_each(&[key], Conditions::OfOperation) })),
                object(json!({ "get": one_of_each(&[key], Conditions::None) })),
                object(json!({ "check": one_of_each(&[key], Conditions::OfOperation) })),
                object(json!({ "check_range": checked_range() })),
                named("put", one_of_each(&[key, value], Conditions::OfOperation)),
                named("delete", one_of_each(&[key], Conditions::OfOperation)),
                named("get", one_of_each(&[key], Conditions::None)),
                named("check", one_of_each(&[key], Conditions::OfOperation)),
                named_range(),
            ],
        },
        "Settled": object(json!({
            "applied": {
                "type": "boolean",
                "description": "Whether the write was applied. If false, it never will be.",
            },
            "version": { "type": ["integer", "null"], "minimum": 0 },
        })),
        "BatchResults": object(json!({
            "complete": { "type": "boolean", "description": "Whether every operation succeeded." },
            "results": {
                "type": "array",
                "description": "One result per operation, in request order.",
                "items": { "$ref": "#/components/schemas/Result" },
            },
        })),
        "Result": {
            "anyOf": [
                object(json!({ "shard": shard, "version": version() })),
                object(json!({ "shard": whole(0, "Shard of the key; 0 for a range check, which covers all shards.") })),
                object(json!({ "shard": shard, "existed": { "type": "boolean" } })),
                perhaps_stale(json!({ "shard": shard, "found": { "const": false }, "version": version() })),
                perhaps_stale(json!({
                    "shard": shard,
                    "found": { "const": true },
                    "version": version(),
                    "value": text,
                    "value_base64": base64(),
                })),
                object(json!({ "shard": shard, "error": { "$ref": "#/components/schemas/ErrorDetail" } })),
            ],
        },
    }))
}

fn cluster_schemas() -> Map<String, Value> {
    let number = json!({ "type": "integer", "minimum": 0 });
    let number_or_null = json!({ "type": ["integer", "null"], "minimum": 0 });
    let text = json!({ "type": "string" });
    members(json!({
        "Cluster": object(json!({
            "cluster_name": text,
            "cluster_id": { "type": "string", "pattern": "^[0-9a-f]*$" },
            "epoch": number,
            "log_time_ms": number,
            "shards": number,
            "members": {
                "type": "array",
                "items": object(json!({ "node_number": number, "node_id": text, "address": text })),
            },
        })),
        "Shards": object(json!({
            "epoch": number,
            "shards": {
                "type": "array",
                "items": object(json!({
                    "shard": number,
                    "nodes": { "type": "array", "items": number },
                    "leader_node": number_or_null,
                    "leader_core": number_or_null,
                })),
            },
        })),
        "Nodes": object(json!({ "nodes": { "type": "array", "items": { "$ref": "#/components/schemas/Member" } } })),
        "Member": {
            "type": "object",
            "required": ["node_id", "reachable", "state"],
            "properties": {
                "node_number": number, "node_id": text, "address": text,
                "reachable": { "type": "boolean" },
                "healthy": { "type": "boolean", "description": "Only in health checks." },
                "state": text,
                "problems": { "type": "array", "items": text },
                "version": text, "uptime_ms": number, "cores": number,
                "shards_total": number, "shards_led": number, "shards_with_leader": number,
                "storage": { "type": ["object", "null"] },
                "gossip": {
                    "type": ["object", "null"],
                    "description": "What the responding node has learned about this node through gossip; informational \
                        only. Without a token, only the state is returned.",
                    "required": ["state", "for_ms"],
                    "properties": {
                        "state": { "enum": ["alive", "suspect", "dead", "left", "unknown"] },
                        "for_ms": number,
                        "incarnation": { "type": "string", "pattern": "^[0-9]+$" },
                        "zone": text, "capacity": number, "version": text, "feature_version": number,
                        "load_per_mille": number, "stored_bytes": number,
                        "health": { "enum": ["well", "impaired", "failing", ""] },
                        "shard_map_epoch": number, "settings_epoch": number, "unreached_ms": number,
                    },
                },
            },
        },
        "Health": {
            "type": "object",
            "required": ["healthy"],
            "properties": {
                "healthy": { "type": "boolean" },
                "node_id": text, "state": text, "version": text, "uptime_ms": number,
                "reason": { "type": "string", "description": "Why the node is not ready." },
                "problems": { "type": "array", "items": text, "description": "Requires a token." },
                "checks": {
                    "type": "array",
                    "items": object(json!({ "name": text, "ok": { "type": "boolean" }, "detail": text })),
                },
                "members": { "type": "array", "items": { "$ref": "#/components/schemas/Member" } },
                "shards": object(json!({ "led": number, "under_replicated": number })),
            },
        },
    }))
}

fn change_schemas() -> Map<String, Value> {
    let number = json!({ "type": "integer", "minimum": 0 });
    let number_or_null = json!({ "type": ["integer", "null"], "minimum": 1 });
    let text = json!({ "type": "string" });
    let text_or_null = json!({ "type": ["string", "null"] });
    let texts = json!({ "type": "array", "items": text });
    let node = json!({ "type": "string", "minLength": 1, "maxLength": 128 });
    members(json!({
        "Change": object(json!({ "changed": { "type": "boolean" }, "job": number_or_null })),
        "Plan": object(json!({
            "dry_run": { "type": "boolean" }, "steps": texts, "findings": texts, "job": number_or_null,
        })),
        "Compaction": object(super::compaction::properties()),
        "MoveBody": {
            "type": "object",
            "additionalProperties": false,
            "minProperties": 1,
            "properties": { "from": or_null(node.clone()), "to": or_null(node.clone()) },
        },
        "TransferLeaderBody": object(json!({ "to": node })),
        "SettingBody": object(json!({ "value": { "type": "integer", "minimum": 0, "maximum": u64::MAX } })),
        "Settings": object(json!({
            "settings": {
                "type": "array",
                "items": object(json!({
                    "name": text, "value": number, "default": number, "least": number, "most": number,
                })),
            },
        })),
        "Jobs": object(json!({ "jobs": { "type": "array", "items": { "$ref": "#/components/schemas/Job" } } })),
        "Job": {
            "type": "object",
            "required": ["job", "kind", "state", "done", "total", "failure"],
            "properties": {
                "job": number,
                "kind": { "enum": ["move", "drain", "decommission", "unknown"] },
                "state": { "enum": ["running", "cancelling", "done", "cancelled", "failed", "unknown"] },
                "done": number, "total": number, "failure": text,
                "node": text, "shard": number, "from": text_or_null, "to": text_or_null, "reason": text,
            },
        },
    }))
}

fn access_schemas() -> Map<String, Value> {
    let name = json!({ "type": "string", "minLength": 1, "maxLength": 128 });
    let names = json!({ "type": "array", "maxItems": 16, "items": name });
    let time_or_null = json!({ "type": ["integer", "null"], "minimum": 1 });
    let length = json!({ "type": "integer", "minimum": 0, "description": "In milliseconds." });
    let rights =
        json!({ "type": "array", "minItems": 1, "items": { "enum": ["read", "write", "admin", "monitor"] } });
    let grants = |least: u32, most: u32| {
        let grant = json!({ "$ref": "#/components/schemas/Grant" });
        json!({ "type": "array", "minItems": least, "maxItems": most, "items": grant })
    };
    let granted = json!({ "type": "array", "items": { "$ref": "#/components/schemas/Granted" } });
    members(json!({
        "Grant": {
            "type": "object",
            "description": "Permissions on the keys that start with prefix, or on all keys if there is no prefix.",
            "additionalProperties": false,
            "required": ["rights"],
            "properties": {
                "prefix": { "type": ["string", "null"] },
                "prefix_base64": { "type": ["string", "null"], "pattern": BASE64_PATTERN },
                "rights": rights,
            },
        },
        "Granted": object(json!({
            "prefix": { "type": ["string", "null"] }, "prefix_base64": base64(), "rights": rights,
        })),
        "Roles": object(json!({
            "roles": { "type": "array", "items": object(json!({ "role": name, "grants": granted })) },
        })),
        "RoleBody": object(json!({ "grants": grants(1, 64) })),
        "Tokens": object(json!({
            "tokens": {
                "type": "array",
                "items": object(json!({
                    "token": name, "roles": names, "grants": granted,
                    "created_ms": time_or_null, "expires_ms": time_or_null, "last_used_ms": time_or_null,
                })),
            },
        })),
        "TokenBody": {
            "type": "object",
            "additionalProperties": false,
            "properties": { "roles": names, "grants": grants(0, 8), "lifetime_ms": length },
        },
        "RotationBody": {
            "type": "object", "additionalProperties": false, "properties": { "keep_ms": length },
        },
        "Secret": object(json!({ "secret": { "type": "string" } })),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every reference of a document, as pointers into it.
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
        let document = document();
        let mut found = Vec::new();
        references(&document, &mut found);
        for target in &found {
            let pointer = target.strip_prefix('#').expect("references stay within the document");
            assert!(document.pointer(pointer).is_some(), "{target}");
        }
        for name in document["components"]["schemas"].as_object().unwrap().keys() {
            let target = format!("#/components/schemas/{name}");
            assert!(found.contains(&target), "{name} is used nowhere");
        }
    }

    #[test]
    fn the_document_has_every_route_and_each_id_once() {
        let document = document();
        let mut ids = Vec::new();
        for route in routes() {
            for operation in route.operations {
                let object = &document["paths"][route.path][operation.method.to_ascii_lowercase()];
                assert_eq!(object["operationId"], operation.id);
                assert!(!ids.contains(&operation.id), "{} comes twice", operation.id);
                ids.push(operation.id);
            }
        }
    }
}
