//! The caller's identity and deadline. gRPC sends the deadline in the request headers.

use std::time::Duration;

use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::stored::Login;
use plasmavmc_types::{Role, ShortName, TokenId};
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

/// The longest wait, whatever the caller asks for: an operation that takes longer has failed long before.
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time for the response to reach the caller.
const RESPONSE_MARGIN: Duration = Duration::from_millis(200);

/// The authenticated caller. Every request has it as an extension, unless the call needs no authentication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// A user, `host NAME`, or `root on NAME`.
    pub name: String,
    pub role: Role,
    pub scope: Scope,
    /// The API token that the user has called with.
    pub token: Option<ShortName>,
}

/// An extension of the requests of a browser: its login.
#[derive(Debug, Clone)]
pub struct BrowserLogin {
    pub id: TokenId,
    pub login: Login,
}

impl BrowserLogin {
    /// The cookie with one half of the login's secret.
    pub fn cookie_name(id: &TokenId) -> String {
        format!("plasmavmc-{id}")
    }
}

/// An extension of the calls that the Proxmox API makes for its clients. No client can set it.
#[derive(Debug, Clone, Copy)]
pub struct ProxmoxCall;

/// A response extension: a call that may mutate has only read this time.
#[derive(Debug, Clone, Copy)]
pub struct ReadOnlyMarker;

/// The VMs that the caller sees.
pub fn scope_of<T>(request: &tonic::Request<T>) -> Scope {
    let identity = request.extensions().get::<Identity>();
    identity.map(|identity| identity.scope.clone()).unwrap_or_default()
}

/// What a call may do, and until when.
#[derive(Debug, Clone, Copy)]
pub struct Caller {
    pub deadline: Instant,
    pub role: Role,
}

impl Caller {
    pub fn from_request<T>(request: &tonic::Request<T>) -> Self {
        let identity = request.extensions().get::<Identity>();
        Self {
            role: identity.map_or(Role::Viewer, |identity| identity.role),
            ..Self::admin_with_timeout(parse_grpc_timeout(request.metadata()).map_or(MAX_TIMEOUT, response_timeout))
        }
    }

    /// An admin caller with this timeout.
    pub fn admin_with_timeout(timeout: Duration) -> Self {
        Self {
            deadline: Instant::now() + timeout.min(MAX_TIMEOUT),
            role: Role::Admin,
        }
    }
}

/// The caller gives up at its own deadline, and a response that reports the progress must arrive before that.
fn response_timeout(timeout: Duration) -> Duration {
    timeout.saturating_sub(RESPONSE_MARGIN.min(timeout / 10))
}

/// A valid timeout has at most eight digits and a unit; anything else is ignored.
fn parse_grpc_timeout(metadata: &MetadataMap) -> Option<Duration> {
    let text = metadata.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(amount * 3600)),
        "M" => Some(Duration::from_secs(amount * 60)),
        "S" => Some(Duration::from_secs(amount)),
        "m" => Some(Duration::from_millis(amount)),
        "u" => Some(Duration::from_micros(amount)),
        "n" => Some(Duration::from_nanos(amount)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_comes_before_its_caller_gives_up() {
        let check = |timeout_ms, expected_ms| {
            let within = response_timeout(Duration::from_millis(timeout_ms));
            assert_eq!(within, Duration::from_millis(expected_ms), "{timeout_ms} ms");
        };
        check(0, 0);
        check(100, 90);
        check(2000, 1800);
        check(60_000, 59_800);
    }

    #[test]
    fn the_timeout_of_a_call_is_read() {
        let read = |text: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-timeout", text.parse().unwrap());
            parse_grpc_timeout(&metadata)
        };
        assert_eq!(read("10S"), Some(Duration::from_secs(10)));
        assert_eq!(read("250m"), Some(Duration::from_millis(250)));
        assert_eq!(read("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for nonsense in ["", "S", "10", "-1S", "123456789S", "1d"] {
            assert_eq!(read(nonsense), None, "{nonsense}");
        }
    }
}
