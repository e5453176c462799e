//! One server: its address, and its connection once it is open.

use std::fmt;
use std::time::Duration;

use tokio::sync::Mutex;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Endpoint};

use super::access::{BearerInterceptor, ServerAccess};
use super::{local, root_cause};
use crate::failure::FailureCause;
use crate::show::millis;

/// Interval of keep-alive pings on a silent connection. They detect a host that lost its power.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// A connection whose calls carry the caller's credentials.
pub type Channel = InterceptedService<transport::Channel, BearerInterceptor>;

/// A server from the command line's list.
#[derive(Debug)]
pub struct Server {
    /// HOST:PORT as the user wrote it.
    address: String,
    endpoint: Endpoint,
    /// `None`: the user is not logged in there.
    access: Option<ServerAccess>,
    channel: Mutex<Option<Channel>>,
}

impl Server {
    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn access(&self) -> Option<&ServerAccess> {
        self.access.as_ref()
    }

    #[must_use]
    pub fn with_access(mut self, access: Option<ServerAccess>) -> Self {
        self.access = access;
        self
    }

    /// Returns the connection and opens it if necessary. An error gives the reason, and guarantees that nothing was
    /// sent.
    pub(super) async fn channel(&self, timeout: Duration) -> Result<Channel, FailureCause> {
        let access = self.access.as_ref().ok_or(FailureCause::NotLoggedIn)?;
        let mut cached = self.channel.lock().await;
        if let Some(channel) = &*cached {
            return Ok(channel.clone());
        }
        match tokio::time::timeout(timeout, access.connect(&self.endpoint, &self.address)).await {
            Ok(Ok(channel)) => {
                let channel = InterceptedService::new(channel, access.bearer());
                *cached = Some(channel.clone());
                Ok(channel)
            }
            Ok(Err(error)) if local::needs_root(&error) => Err(FailureCause::NeedsRoot),
            Ok(Err(error)) => Err(FailureCause::Unreachable(root_cause(&error))),
            Err(_) => Err(FailureCause::Unreachable(format!(
                "connection timed out after {}",
                humantime::format_duration(Duration::from_millis(millis(timeout)))
            ))),
        }
    }

    /// Drops the connection, so that the next call opens a new one.
    pub(super) async fn disconnect(&self) {
        *self.channel.lock().await = None;
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

/// Reads HOST:PORT, where the host is a name, an IPv4 or a bracketed IPv6 address. The connection is not encrypted,
/// unless [`Server::with_access`] changes that.
pub fn parse_server(text: &str) -> Result<Server, String> {
    let wrong = |why: &str| format!("{text:?} {why}; expected HOST:PORT, such as 10.0.0.1:50051");
    if text.contains("://") {
        return Err(wrong("is a URL"));
    }
    let (host, port) = text.rsplit_once(':').ok_or_else(|| wrong("has no port"))?;
    let is_bracketed = host.starts_with('[') && host.ends_with(']');
    if host.is_empty() || host.contains(|c: char| c.is_whitespace() || matches!(c, '/' | '@' | ',')) {
        return Err(wrong("has no host"));
    }
    if host.contains(':') && !is_bracketed {
        return Err(wrong("has an IPv6 address without brackets"));
    }
    match port.parse::<u16>() {
        Ok(1..) => {}
        _ => return Err(wrong("has an invalid port")),
    }
    let endpoint = Endpoint::from_shared(format!("http://{text}")).map_err(|_| wrong("is not a valid address"))?;
    let endpoint = endpoint
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_INTERVAL)
        .keep_alive_while_idle(true);
    Ok(Server {
        address: text.to_owned(),
        endpoint,
        access: Some(ServerAccess::default()),
        channel: Mutex::new(None),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read() {
        for good in ["127.0.0.1:50051", "host-1.example:1", "[::1]:65535"] {
            assert_eq!(parse_server(good).map(|server| server.to_string()).as_deref(), Ok(good));
        }
    }

    #[test]
    fn what_is_no_address_is_told_why() {
        let table = [
            ("", "has no port"),
            ("h1", "has no port"),
            (":50051", "has no host"),
            ("h 1:50051", "has no host"),
            ("h1:0", "has an invalid port"),
            ("h1:70000", "has an invalid port"),
            ("::1:50051", "without brackets"),
            ("http://h1:50051", "is a URL"),
        ];
        for (text, says) in table {
            let error = parse_server(text).unwrap_err();
            assert!(error.contains(says) && error.contains("HOST:PORT"), "{text}: {error}");
        }
    }
}
