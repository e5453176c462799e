//! Authentication and authorization.

pub mod login;
pub mod oidc;
pub mod user;
