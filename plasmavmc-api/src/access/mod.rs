//! Authentication and authorization.

pub mod authority;
pub mod logins;
pub mod users;
