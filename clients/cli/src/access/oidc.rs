//! `plasmavmc oidc`: single sign-on for the web page.

use plasmavmc_proto::api::{GetOidcRequest, Oidc, SetOidcRequest};

use crate::args::{OidcArgs, OidcCommand};
use crate::context::Context;
use crate::failure::Failure;
use crate::password;
use crate::update_mask::UpdateMask;

pub async fn run(context: &Context, command: OidcCommand) -> Result<(), Failure> {
    let settings = match command {
        OidcCommand::Show => {
            context
                .call("get the settings for single sign-on", GetOidcRequest {})
                .await?
        }
        OidcCommand::Off => {
            let mut named = UpdateMask::default();
            named.add("issuer");
            let request = SetOidcRequest {
                oidc: None,
                update_mask: Some(named.into()),
            };
            context.call("turn single sign-on off", request).await?
        }
        OidcCommand::Set(args) => context.call("set up single sign-on", set_request(args)?).await?,
    };
    context.print(&settings, || format_settings(&settings))
}

fn set_request(args: OidcArgs) -> Result<SetOidcRequest, Failure> {
    let secret = if args.no_secret {
        Some(String::new())
    } else if args.issuer.is_some() || args.client_id.is_some() {
        Some(password::read("Client secret: ")?)
    } else {
        None
    };
    let mut named = UpdateMask::default();
    let oidc = Oidc {
        issuer: named.value("issuer", args.issuer),
        client_id: named.value("client_id", args.client_id),
        client_secret: named.value("client_secret", secret),
        name_claim: named.value("name_claim", args.name_claim),
        groups_claim: named.value("groups_claim", args.groups_claim),
        admin_groups: named.list("admin_groups", args.admin_group),
        operator_groups: named.list("operator_groups", args.operator_group),
        viewer_groups: named.list("viewer_groups", args.viewer_group),
    };
    Ok(SetOidcRequest {
        oidc: Some(oidc),
        update_mask: Some(named.into()),
    })
}

fn format_settings(settings: &Oidc) -> String {
    if settings.issuer.is_empty() {
        return "single sign-on is off".to_owned();
    }
    let rows = [
        ("issuer", settings.issuer.clone()),
        ("client", settings.client_id.clone()),
        ("name claim", settings.name_claim.clone()),
        ("groups claim", settings.groups_claim.clone()),
        ("admins", settings.admin_groups.join(", ")),
        ("operators", settings.operator_groups.join(", ")),
        ("viewers", settings.viewer_groups.join(", ")),
    ];
    let rows = rows.iter().filter(|(_, value)| !value.is_empty());
    Vec::from_iter(rows.map(|(name, value)| format!("{name:14}{value}"))).join("\n")
}
