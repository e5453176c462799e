//! `plasmavmc alert`: where the cluster reports problems.

use plasmavmc_proto::api::{Alerts, GetAlertsRequest, Mail, SetAlertsRequest, TestAlertsRequest};

use crate::args::AlertCommand;
use crate::context::Context;
use crate::failure::Failure;
use crate::password;
use crate::update_mask::UpdateMask;

pub async fn run(context: &Context, command: AlertCommand) -> Result<(), Failure> {
    let unless_off = |text: String| if text == "off" { String::new() } else { text };
    let mut request = SetAlertsRequest::default();
    match command {
        AlertCommand::Show => {
            let alerts = context.call("get the alert settings", GetAlertsRequest {}).await?;
            return context.print(&alerts, || format_alerts(&alerts));
        }
        AlertCommand::Test => {
            context.call("send a test alert", TestAlertsRequest {}).await?;
            context.print_note("test alert sent");
            return Ok(());
        }
        AlertCommand::Webhook { url } => request.webhook = Some(unless_off(url)),
        AlertCommand::Ntfy { url } => request.ntfy = Some(unless_off(url)),
        AlertCommand::Heartbeat { url } => request.heartbeat = Some(unless_off(url)),
        AlertCommand::Mail { server, user, from, to } => {
            let password = match user.as_deref() {
                None | Some("") => None,
                Some(user) => Some(password::read(&format!("Password of {user}: "))?),
            };
            let mut named = UpdateMask::default();
            request.mail = Some(Mail {
                server: named.value("server", server.map(unless_off)),
                password: named.value("password", password),
                user: named.value("user", user),
                from: named.value("from", from),
                to: named.list("to", to),
            });
            request.update_mask = Some(named.into());
        }
    }
    let alerts = context.call("update the alert settings", request).await?;
    context.print(&alerts, || format_alerts(&alerts))?;
    context.print_note("to send a test alert: plasmavmc alert test");
    Ok(())
}

fn format_alerts(alerts: &Alerts) -> String {
    let url = |site: &String| (!site.is_empty()).then(|| format!("{site}/..."));
    let mail = alerts
        .mail
        .as_ref()
        .map(|mail| format!("to {}, via {}", mail.to.join(", "), mail.server));
    let ways = [
        ("webhook", url(&alerts.webhook)),
        ("ntfy", url(&alerts.ntfy)),
        ("mail", mail),
        ("heartbeat", url(&alerts.heartbeat)),
    ];
    let ways = ways
        .into_iter()
        .map(|(name, way)| (name, way.unwrap_or_else(|| "off".to_owned())));
    let open = alerts.open.iter().map(|text| ("open", text.clone()));
    let problems = [&alerts.problem, &alerts.heartbeat_problem].map(|text| ("problem", text.clone()));
    let rows = ways.chain(open).chain(problems).filter(|(_, text)| !text.is_empty());
    Vec::from_iter(rows.map(|(name, text)| format!("{name:11}{text}"))).join("\n")
}
