//! Spans, recent log records and the helpers of log lines.

pub mod events;
pub mod log_fields;
pub mod log_throttle;
pub mod recent_log;
pub mod spans;
