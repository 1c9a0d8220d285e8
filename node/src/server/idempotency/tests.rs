//! Tests of the front end for idempotency keys.
