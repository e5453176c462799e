//! `plasmavmc.AlertService`.
//!
//! Must never: show the password, or more of a URL than its host; send a stored password to another server.

pub mod send;

use http::Uri;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_proto::api::alert_service_server::AlertService;
use plasmavmc_proto::api::{GetAlertsRequest, SetAlertsRequest, TestAlertsRequest, TestAlertsResponse};
use plasmavmc_store::{Alerts, Entry, Key, MailConfig, SingletonId, Transaction};
use tonic::{Request, Response};

use self::send::{AlertMessage, deliver, prepare_mail, send_heartbeat};
use crate::Api;
use crate::error::{ApiError, RpcResult};
use crate::update_mask::{Update, maskable, paths};

maskable!(api::Mail: server user password from to);

fn stored_config(view: &ClusterView) -> Alerts {
    let existing = view.alerts.get(&SingletonId);
    existing.map(|existing| existing.value.clone()).unwrap_or_default()
}

/// `None`: not a valid URL.
fn origin(url: &str) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let scheme = uri.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))?;
    Some(format!("{scheme}://{}", uri.host()?))
}

fn alerts_to_api(alerts: Alerts) -> api::Alerts {
    let mail = |MailConfig {
                    server, user, from, to, ..
                }| api::Mail {
        server,
        user,
        password: String::new(),
        from,
        to,
    };
    let shown = |url: Option<String>| url.as_deref().and_then(origin).unwrap_or_default();
    api::Alerts {
        webhook: shown(alerts.webhook),
        ntfy: shown(alerts.ntfy),
        heartbeat: shown(alerts.heartbeat),
        heartbeat_problem: alerts.heartbeat_problem,
        mail: alerts.mail.map(mail),
        open: alerts.open.into_values().collect(),
        problem: alerts.problem,
    }
}

/// `None`: mail is off.
fn updated_mail(stored: Option<MailConfig>, update: &Update<api::Mail>) -> Result<Option<MailConfig>, ApiError> {
    if update.is_empty() {
        return Ok(stored);
    }
    let old = stored.map_or_else(api::Mail::default, |mail| api::Mail {
        server: mail.server,
        user: mail.user,
        password: mail.password,
        from: mail.from,
        to: mail.to,
    });
    let mut next = update.apply_to(old.clone());
    if update.names("server") && next.server.is_empty() {
        return Ok(None);
    }
    let is_same_account = next.server == old.server && next.user == old.user;
    if next.user.is_empty() {
        next.password.clear();
    } else if !is_same_account && !old.password.is_empty() && !update.names("password") {
        let problem = "must be entered again for another server or user";
        return Err(ApiError::invalid_field("mail.password", problem));
    }
    Ok(Some(MailConfig {
        server: next.server,
        user: next.user,
        password: next.password,
        from: next.from,
        to: next.to,
    }))
}

fn update_config(mut alerts: Alerts, request: SetAlertsRequest) -> Result<Alerts, ApiError> {
    let mail = Update::new(request.mail.unwrap_or_default(), paths!(request))?;
    if request.heartbeat.is_some() {
        alerts.heartbeat_problem.clear();
    }
    for (field, requested, stored) in [
        ("webhook", request.webhook, &mut alerts.webhook),
        ("ntfy", request.ntfy, &mut alerts.ntfy),
        ("heartbeat", request.heartbeat, &mut alerts.heartbeat),
    ] {
        let Some(url) = requested else { continue };
        if !url.is_empty() && origin(&url).is_none() {
            return Err(ApiError::invalid_field(
                field,
                "must be a URL that starts with https:// or http://",
            ));
        }
        *stored = Some(url).filter(|url| !url.is_empty());
    }
    alerts.mail = updated_mail(alerts.mail.take(), &mail)?;
    if let Some(mail) = &alerts.mail
        && let Err((field, problem)) = prepare_mail(mail, &AlertMessage::default())
    {
        return Err(ApiError::invalid_field(format!("mail.{field}"), problem));
    }
    if !alerts.has_destination() {
        alerts.open.clear();
    }
    alerts.problem.clear();
    Ok(alerts)
}

#[tonic::async_trait]
impl AlertService for Api {
    async fn get_alerts(&self, request: Request<GetAlertsRequest>) -> RpcResult<api::Alerts> {
        let backend = self.backend(&request)?;
        backend.catch_up().await?;
        Ok(Response::new(alerts_to_api(backend.read_view(stored_config))))
    }

    async fn set_alerts(&self, request: Request<SetAlertsRequest>) -> RpcResult<api::Alerts> {
        let backend = self.backend(&request)?;
        let set = backend.change_returning(|view| {
            let next = update_config(stored_config(view), request.get_ref().clone())?;
            let write = Transaction::new().expect_unchanged(Key::Alerts(SingletonId), view.alerts.get(&SingletonId));
            Ok((Some(write.put(Entry::Alerts(SingletonId, next.clone()))), next))
        });
        Ok(Response::new(alerts_to_api(set.await?)))
    }

    async fn test_alerts(&self, request: Request<TestAlertsRequest>) -> RpcResult<TestAlertsResponse> {
        let backend = self.backend(&request)?;
        backend.catch_up().await?;
        let (config, host) = backend.read_view(|view| (stored_config(view), view.host_name(backend.host)));
        let firing = vec!["this is a test alert; no action is required".to_owned()];
        let message = AlertMessage {
            host,
            firing,
            resolved: Vec::new(),
        };
        let local = &self.member()?.local;
        let mut problem = deliver(local.clone(), &config, message).await.problem;
        match config.heartbeat {
            Some(url) if problem.is_empty() => {
                problem = send_heartbeat(local.clone(), url).await.err().unwrap_or_default()
            }
            None if !config.has_destination() => {
                problem = "no alert destination is configured: set ntfy, a webhook or a mail server first".to_owned();
            }
            _ => {}
        }
        match problem.is_empty() {
            true => Ok(Response::new(TestAlertsResponse {})),
            false => Err(ApiError::AlertNotSent(problem).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_shown_and_the_password_goes_to_no_other_server() {
        let request = |server: &str, password: &str| SetAlertsRequest {
            webhook: Some("https://me:rosebud@chat.lan/rosebud".to_owned()),
            ntfy: Some("https://:rosebud@ntfy.lan/rosebud".to_owned()),
            heartbeat: Some("https://monitor.lan/?rosebud".to_owned()),
            mail: Some(api::Mail {
                server: server.to_owned(),
                user: "me".to_owned(),
                password: password.to_owned(),
                from: "vms@example.org".to_owned(),
                to: vec!["me@example.org".to_owned()],
            }),
            update_mask: None,
        };
        let first = update_config(Alerts::default(), request("smtps://one.lan", "rosebud")).unwrap();
        assert!(!format!("{:?}", alerts_to_api(first.clone())).contains("rosebud"));
        let password = |server| Some(update_config(first.clone(), request(server, "")).ok()?.mail?.password);
        assert_eq!(password("smtps://one.lan").as_deref(), Some("rosebud"));
        assert_eq!(password("smtps://other.lan"), None);
        for wrong in ["one.lan", "smtps://me:rosebud@one.lan"] {
            assert!(
                update_config(first.clone(), request(wrong, "rosebud")).is_err(),
                "{wrong}"
            );
        }

        let mut recipient = SetAlertsRequest::default();
        recipient.mail.get_or_insert_default().to = vec!["you@example.org".to_owned()];
        let mut expected = first.clone();
        expected.mail.as_mut().unwrap().to = vec!["you@example.org".to_owned()];
        assert!(update_config(first.clone(), recipient).unwrap() == expected);
        let mut off = SetAlertsRequest::default();
        off.update_mask.get_or_insert_default().paths = vec!["server".to_owned()];
        assert!(update_config(first, off).unwrap().mail.is_none());
    }
}
