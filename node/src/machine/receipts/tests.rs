//! Tests of idempotency records.
