//! Roles of users.

use plasmavmc_types::{Role, ValidationError};

use crate::api;

pub fn role_from_api(number: i32) -> Result<Role, ValidationError> {
    match api::Role::try_from(number) {
        Ok(api::Role::Viewer) => Ok(Role::Viewer),
        Ok(api::Role::Operator) => Ok(Role::Operator),
        Ok(api::Role::Admin) => Ok(Role::Admin),
        Ok(api::Role::Unspecified) => Err(ValidationError::new(
            "role",
            "is missing: choose viewer, operator or admin",
        )),
        Err(_) => Err(ValidationError::new(
            "role",
            format!("is {number}, which is not supported by this version"),
        )),
    }
}

impl From<Role> for api::Role {
    fn from(role: Role) -> Self {
        match role {
            Role::Viewer => Self::Viewer,
            Role::Operator => Self::Operator,
            Role::Admin => Self::Admin,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_reads_back_and_a_missing_one_is_refused() {
        for role in Role::ALL {
            assert_eq!(role_from_api(api::Role::from(role).into()), Ok(role));
        }
        for number in [0, 4, -1] {
            assert!(role_from_api(number).is_err(), "{number}");
        }
    }
}
