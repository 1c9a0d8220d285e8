//! The JSON bodies of REST requests and responses. serde reads and writes them, and schemars derives the schemas of the
//! OpenAPI document from the same types. Nothing here does I/O or has state.
//!
//! - Doc comments on these types and their fields are published as descriptions. Use `//` for notes to maintainers.
//! - Type names, or their `rename`, are the class names of generated clients, so they must not change. A type that is
//!   marked `inline` has no public name.
//! - `Option` means "may be null". A response field that is omitted instead has `skip_serializing_if`, and `with` to
//!   keep null out of its schema. A group of such fields is a flattened `Option` of a struct.
//! - A request field whose absence drops a restriction is a `Field`, which refuses null.

use std::fmt;

use serde::de::DeserializeOwned;

use self::object::Object;
use super::error::RestError;

pub(super) mod access;
pub(super) mod activity;
pub(super) mod admin;
pub(super) mod aggregate;
pub(super) mod batch;
pub(super) mod cluster;
mod condition;
pub(super) mod counter;
mod decoding;
pub(super) mod document;
pub(super) mod encoding;
pub(super) mod error;
pub(super) mod events;
pub(super) mod expiry;
pub(super) mod feeds;
mod filter;
pub(super) mod health;
pub(super) mod indexes;
pub(super) mod jobs;
pub(super) mod kv;
pub(super) mod lock_token;
pub(super) mod locks;
pub(super) mod monitoring;
mod object;
pub(super) mod overview;
mod patch;
pub(super) mod query;
pub(super) mod queues;
pub(super) mod quotas;
mod rules;
pub(super) mod scan;
pub(super) mod snapshots;
pub(super) mod verbatim;
pub(super) mod waits;
pub(super) mod watch;

/// Parses a request body, which must be a JSON object. The error gives the line and column, followed by `advice`.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8], advice: impl fmt::Display) -> Result<T, RestError> {
    krita_json::deserialize(body)
        .map(|Object(fields)| fields)
        .map_err(|error| RestError::invalid(format!("invalid JSON body: {error}{advice}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_errors_give_line_and_column() {
        let error = parse::<batch::BatchBody>(b"{\"operations\": [\n  {\"puts\": {}}]}", "").unwrap_err();
        assert!(error.failure.message.contains("at line 2 column"), "{}", error.failure.message);
        let invalid = parse::<kv::PutBody>(b"{\"value\": \"\xff\"}", "").unwrap_err();
        assert!(invalid.failure.message.contains("line 1 column"), "{}", invalid.failure.message);
    }
}
