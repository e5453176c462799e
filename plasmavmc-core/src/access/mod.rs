//! Authentication and authorization.

pub mod logins;
pub mod oidc;
pub mod rekey;
pub mod scope;
pub mod tokens;
pub mod totp;
