//! Tokens, audit records, encryption keys and safeguards.

pub mod audit;
pub mod auth;
pub mod cursor_key;
pub mod encryption;
pub mod jwt;
pub mod safeguards;
