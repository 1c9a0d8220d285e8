//! `--idempotency-key`: runs `put`, `add`, `delete` or an atomic batch as a transaction that commits at most once.

use std::time::Duration;

use clap::Args;
use kritaclient::{AtomicBatch, BatchOperation, IdempotencyKey, Once};
use serde_json::json;

use super::expiry::parse_ttl;
use crate::connection::Target;
use crate::failure::Result;
use crate::output::Printer;

/// The application's idempotency key.
#[derive(Args, Debug)]
pub struct IdempotencyArguments {
    /// Apply this at most once, however often a command with this key runs. A different write with the key fails.
    #[arg(id = "idempotency_key", long = "idempotency-key", value_name = "ID", conflicts_with = "dry_run")]
    key: Option<String>,
    /// Store the idempotency key under this prefix [default: ~idempotency/].
    #[arg(long, value_name = "PREFIX", requires = "idempotency_key")]
    idempotency_prefix: Option<String>,
    /// Remember the idempotency key for this long [default: 24h].
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl, requires = "idempotency_key")]
    idempotency_ttl: Option<Duration>,
}

impl IdempotencyArguments {
    pub(super) fn key(&self) -> Option<IdempotencyKey> {
        let mut key = IdempotencyKey::new(self.key.as_deref()?);
        if let Some(prefix) = &self.idempotency_prefix {
            key = key.prefix(prefix);
        }
        if let Some(ttl) = self.idempotency_ttl {
            key = key.ttl(ttl);
        }
        Some(key)
    }
}

/// Applies one write. An unknown outcome is not resolved, because that would say nothing about earlier commands.
pub(super) fn write(
    key: IdempotencyKey,
    operation: BatchOperation,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result {
    let mut batch = AtomicBatch::default();
    batch.operations.push(operation);
    show(target.client()?.commit_once(key, batch)?, print)
}

/// Both results are a success, so that a script can run again after a crash.
pub(super) fn show(once: Once<()>, print: &mut Printer<'_>) -> Result {
    let is_repeated = once == Once::AlreadyApplied;
    print.line(
        if is_repeated { "OK already applied" } else { "OK applied" },
        json!({ "already_applied": is_repeated }),
    )
}
