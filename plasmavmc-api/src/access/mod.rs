//! Authentication and authorization.

pub mod authority;
pub mod logins;
mod tokens;
pub mod users;
