//! `plasmavmc alert`: where the cluster reports problems.

use plasmavmc_proto::api::{Alerts, GetAlertsRequest, Mail, SetAlertsRequest, TestAlertsRequest};

use crate::args::AlertCommand;
use crate::context::Context;
use crate::failure::Failure;
use crate::password;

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
        AlertCommand::Mail { server, user, from, to } => {
            let password = user
                .as_ref()
                .map(|user| password::read(&format!("Password of {user}: ")));
            request.mail = Some(Mail {
                server: unless_off(server),
                password: password.transpose()?.unwrap_or_default(),
                user: user.unwrap_or_default(),
                from: from.unwrap_or_default(),
                to,
            });
        }
    }
    let alerts = context.call("update the alert settings", request).await?;
    context.print(&alerts, || format_alerts(&alerts))?;
    context.print_note("to send a test alert: plasmavmc alert test");
    Ok(())
}

fn format_alerts(alerts: &Alerts) -> String {
    let webhook = Some(&alerts.webhook)
        .filter(|site| !site.is_empty())
        .map(|site| format!("{site}/..."));
    let mail = alerts
        .mail
        .as_ref()
        .map(|mail| format!("to {}, via {}", mail.to.join(", "), mail.server));
    let [webhook, mail] = [webhook, mail].map(|way| way.unwrap_or_else(|| "off".to_owned()));
    let mut lines = vec![format!("webhook  {webhook}"), format!("mail     {mail}")];
    lines.extend(alerts.open.iter().map(|open| format!("open     {open}")));
    lines.extend((!alerts.problem.is_empty()).then(|| format!("problem  {}", alerts.problem)));
    lines.join("\n")
}
