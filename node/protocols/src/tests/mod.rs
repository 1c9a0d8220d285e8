//! Tests of the service that go through a protocol.

mod bundles;
mod chain;
mod counting;
mod idempotency;
mod long_polls;
mod queues;
mod scanning;
mod snapshots;
mod throttle;
mod version_floors;
