//! Access control: who sends a request, whether it is allowed, and what the audit log records about it.
//!
//! Each core has one [`Authorizer`] and one [`Auditor`], which all front ends share. Both take an operation's rules
//! from the table in `operation`.

mod auditor;
mod authorizer;
mod caller;
mod checks;
mod demotion;
pub mod events;
mod guards;
mod jwt;
mod reads;
mod restore;
mod rules;
pub mod testing;

pub use auditor::Auditor;
pub use authorizer::{Authorizer, Principal};
pub use caller::{Caller, Idempotency, IdempotencyScope, Origin};
pub use guards::Guard;
pub use jwt::JwtCaller;
pub use restore::admit_point_in_time;
