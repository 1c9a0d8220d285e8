//! Access control: who sends a request, whether it is allowed, and what the audit log records about it.
//!
//! Each core has one [`Authorizer`] and one [`Auditor`], which all front ends share. Both take an operation's rules
//! from the table in `operation`.

mod auditor;
mod authorizer;
mod caller;
pub(crate) mod events;
#[cfg(test)]
pub(crate) mod testing;

pub(crate) use auditor::Auditor;
pub(crate) use authorizer::{Authorizer, Principal};
pub(crate) use caller::{Caller, Idempotency, Origin};
