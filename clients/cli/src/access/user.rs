//! `plasmavmc user`: people and programs that use the cluster from other machines.

use plasmavmc_proto::api::{
    CreateApiTokenRequest, CreateTotpSecretRequest, CreateUserRequest, DeleteApiTokenRequest, DeleteUserRequest,
    Limits, ListApiTokensRequest, ListUsersRequest, Role, SetPasswordRequest, SetTotpRequest, UpdateUserRequest, User,
};

use super::limits::removal_note;
use crate::args::{QuotaArgs, RoleArg, TokenCommand, UserCommand};
use crate::context::Context;
use crate::failure::Failure;
use crate::password;
use crate::show::{now_ms, print, tokens_table, users_table};
use crate::update_mask::UpdateMask;

pub async fn run(context: &Context, command: UserCommand) -> Result<(), Failure> {
    match command {
        UserCommand::Add {
            name,
            role,
            valid,
            only,
            quota,
        } => {
            let has_label = only.is_some();
            let (limits, _) = limits_from_args(only, quota);
            let request = CreateUserRequest {
                name,
                role: role_from_arg(role).into(),
                valid_s: valid.map_or(0, |valid| valid.as_secs()),
                only: has_label.then_some(limits),
            };
            add_user(context, request).await
        }
        UserCommand::Set {
            name,
            role,
            only,
            quota,
            no_limits,
        } => {
            let (limits, named) = limits_from_args(only, quota);
            let request = UpdateUserRequest {
                name,
                role: role.map_or(Role::Unspecified, role_from_arg).into(),
                only: Some(limits),
                update_mask: Some(named.into()),
                remove_limits: no_limits,
            };
            update_user(context, request).await
        }
        UserCommand::Token(command) => run_token_command(context, command).await,
        UserCommand::Totp { name, none } => set_totp(context, name, !none).await,
        UserCommand::List => {
            let users = context.call("list users", ListUsersRequest {}).await?.users;
            context.print_table(&users, users_table)?;
            if users.is_empty() {
                context.print_note("no users; root on a cluster host does not need to log in");
            }
            Ok(())
        }
        UserCommand::Password { name, none } => {
            let request = SetPasswordRequest {
                name: name.clone(),
                password: if none { String::new() } else { password::read_new()? },
                current_password: String::new(),
            };
            context.call(&format!("set the password of {name}"), request).await?;
            let now = if none {
                "no longer has a password"
            } else {
                "can now log in to the web UI with this password"
            };
            context.print_note(&format!("{name} {now}"));
            Ok(())
        }
        UserCommand::Remove { name } => remove_user(context, name).await,
    }
}

async fn find_user(context: &Context, doing: &str, name: &str) -> Result<Option<User>, Failure> {
    let users = context.call(doing, ListUsersRequest {}).await?.users;
    Ok(users.into_iter().find(|user| user.name == name))
}

async fn update_user(context: &Context, request: UpdateUserRequest) -> Result<(), Failure> {
    let doing = format!("update user {}", request.name);
    let user = context.call(&doing, request).await?;
    if let Some(note) = trust_note(&user.name, user.role(), user.only.as_ref()) {
        context.print_note(&note);
    }
    context.print_table(&[user], users_table)
}

async fn remove_user(context: &Context, name: String) -> Result<(), Failure> {
    let doing = format!("remove user {name}");
    let before = find_user(context, &doing, &name).await?;
    context.call(&doing, DeleteUserRequest { name: name.clone() }).await?;
    context.print_note(&match before {
        Some(user) => removal_note(&user, now_ms()),
        None => format!("removed user {name}"),
    });
    Ok(())
}

async fn run_token_command(context: &Context, command: TokenCommand) -> Result<(), Failure> {
    match command {
        TokenCommand::Create {
            user,
            name,
            role,
            valid,
            save_ca,
        } => {
            let request = CreateApiTokenRequest {
                name: user,
                token: name,
                role: role.map_or(Role::Unspecified, role_from_arg).into(),
                valid_s: valid.map_or(0, |valid| valid.as_secs()),
                current_password: String::new(),
            };
            let made = context.call("create a token", request).await?;
            context.print(&made, || made.secret.clone())?;
            context
                .print_note("Programs send this token as 'Authorization: Bearer TOKEN'. It will not be shown again.");
            let Some(file) = save_ca else { return Ok(()) };
            std::fs::write(&file, made.ca_certificate)
                .map_err(|error| Failure::io(format!("write {}", file.display()), error))
        }
        TokenCommand::List { user } => {
            let listed = context.call("list tokens", ListApiTokensRequest { name: user }).await?;
            context.print_table(&listed.tokens, tokens_table)
        }
        TokenCommand::Revoke { user, name } => {
            let done = format!("revoked token {name} of {user}");
            context
                .call(
                    "revoke a token",
                    DeleteApiTokenRequest {
                        name: user,
                        token: name,
                    },
                )
                .await?;
            context.print_note(&done);
            Ok(())
        }
    }
}

const fn role_from_arg(role: RoleArg) -> Role {
    match role {
        RoleArg::Viewer => Role::Viewer,
        RoleArg::Operator => Role::Operator,
        RoleArg::Admin => Role::Admin,
    }
}

async fn set_totp(context: &Context, name: String, enable: bool) -> Result<(), Failure> {
    let doing = format!("set two-factor authentication for {name}");
    let mut request = SetTotpRequest {
        name: name.clone(),
        ..SetTotpRequest::default()
    };
    if enable {
        let proposed = context
            .call(&doing, CreateTotpSecretRequest { name: name.clone() })
            .await?;
        print(&format!("Add this secret to an authenticator app: {}", proposed.secret))?;
        request.secret = proposed.secret;
        request.totp_code = password::read("Code from the app: ")?;
    }
    context.call(&doing, request).await?;
    let state = if enable { "enabled" } else { "disabled" };
    context.print_note(&format!("two-factor authentication is {state} for {name}"));
    Ok(())
}

fn limits_from_args(only: Option<(String, String)>, quota: QuotaArgs) -> (Limits, UpdateMask) {
    let mut named = UpdateMask::default();
    let (key, value) = only.unzip();
    let limits = Limits {
        key: named.value("key", key),
        value: named.value("value", value),
        ports: named.value("ports", quota.ports),
        max_vms: named.value("max_vms", quota.max_vms),
        max_vcpus: named.value("max_vcpus", quota.max_vcpus),
        max_memory_mb: named.value("max_memory_mb", quota.max_memory),
        max_disk_mb: named.value("max_disk_mb", quota.max_disk),
        networks: named.list("networks", quota.network),
    };
    (limits, named)
}

/// What an admin trusts an operator with.
fn trust_note(name: &str, role: Role, only: Option<&Limits>) -> Option<String> {
    (role == Role::Operator && only.is_none()).then(|| {
        format!(
            "{name} can run commands in all guests, and add images under free names, which anybody may then use for a \
             VM. To prevent that, limit the user with --only"
        )
    })
}

async fn add_user(context: &Context, request: CreateUserRequest) -> Result<(), Failure> {
    let name = request.name.clone();
    let note = trust_note(&name, request.role(), request.only.as_ref());
    let made = context.call(&format!("add user {name}"), request).await?;
    if context.screen.quiet {
        return print(&made.invitation);
    }
    if let Some(note) = note {
        context.print_note(&note);
    }
    context.print(&made, || {
        format!(
            "{name} can now log in from any computer that can reach the cluster:\n\n  \
             plasmavmc login {}\n\n\
             Anyone with this invitation can act as {name}. It will not be shown again.",
            made.invitation
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_admin_is_told_that_the_images_of_an_operator_without_limits_are_trusted() {
        assert!(trust_note("ann", Role::Operator, None).unwrap().contains("add images"));
        assert_eq!(trust_note("ann", Role::Operator, Some(&Limits::default())), None);
        assert_eq!(trust_note("ann", Role::Viewer, None), None);
    }
}
