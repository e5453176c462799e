//! Authentication and authorization.

pub mod login;
pub mod user;
