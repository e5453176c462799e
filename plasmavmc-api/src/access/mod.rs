//! Authentication and authorization.

pub mod authority;
pub mod logins;
mod oidc;
mod tokens;
pub mod users;
