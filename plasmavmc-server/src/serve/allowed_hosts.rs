//! Protection against DNS rebinding: under which names this server may be called, and from which web pages.
//!
//! A web page can make its own name resolve to this machine. The browser then treats the page and this server as one
//! site, and lets the page make any call. But the call contains the name. So calls are answered only under names that
//! no stranger can own:
//!
//! ```text
//!   an address, localhost, a name without dots         no page from elsewhere has them
//!   a name below .lan, .home.arpa and the like          exists in private networks only
//!   the name of this machine in its own domain          as the system's own files state
//!   what is advertised, and the setting `names`         the operator named them
//!   the names in the public certificate                 an admin named them
//! ```
//! Must never: trust a name because it resolves to this machine. An attacker can arrange that.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::StatusCode;
use http::header::{HOST, ORIGIN};
use http::uri::Authority;
use plasmavmc_api::{ApiError, MembershipWatch, current_member};
use plasmavmc_core::certificate;

use super::middleware::error_response;
use crate::config::{Config, ServerAlias};

/// Domains that nobody can register: reserved (RFC 6761, RFC 8375, .internal), or left to private networks permanently.
const PRIVATE_DOMAINS: [&str; 10] = [
    "localhost",
    "localdomain",
    "local",
    "lan",
    "home.arpa",
    "home",
    "internal",
    "intranet",
    "private",
    "corp",
];

/// The names that the operator gave, in lower case and without ports.
#[derive(Debug, Clone, Default)]
pub struct AllowedHosts(Arc<Vec<String>>);

impl AllowedHosts {
    pub fn from_config(config: &Config) -> Self {
        let listen = config.server.listen.to_string();
        let advertised = config.advertise.iter().chain(&config.cluster_advertise);
        let addresses = advertised.map(|address| address.as_str()).chain([listen.as_str()]);
        let hosts = addresses.map(|address| address.rsplit_once(':').map_or(address, |(host, _)| host));
        let names = config.server.names.iter().map(ServerAlias::as_str).chain(hosts);
        Self(Arc::new(names.map(str::to_lowercase).collect()))
    }

    /// Why a call must be refused, if it must.
    fn rejection_reason(&self, request: &Request, is_certified: impl Fn(&str) -> bool) -> Option<ApiError> {
        let requested = request_authority(request);
        if let Some(requested) = &requested
            && !self.is_allowed(requested)
            && !normalize_host(requested).is_some_and(|host| is_certified(&host))
        {
            return Some(ApiError::HostHeaderNotAllowed(requested.clone()));
        }
        let page = request.headers().get(ORIGIN)?;
        let page = String::from_utf8_lossy(page.as_bytes());
        let site = page.split_once("://").map_or("", |(_, site)| site);
        // Behind a proxy, the name in the call may differ from the name that the browser used.
        let is_own = requested.is_some_and(|requested| requested.eq_ignore_ascii_case(site));
        let is_named = || normalize_host(site).is_some_and(|host| self.0.contains(&host));
        (!is_own && !is_named()).then(|| ApiError::CrossOrigin(page.into_owned()))
    }

    fn is_allowed(&self, requested: &str) -> bool {
        let Some(host) = normalize_host(requested) else {
            return false;
        };
        let is_address = host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok();
        is_address
            || !host.contains('.')
            || is_private_domain(&host)
            || self.0.contains(&host)
            || local_host_names().contains(&host)
    }
}

/// The host and port that the request is addressed to. Browsers always send it.
pub fn request_authority(request: &Request) -> Option<String> {
    let host = || Some(String::from_utf8_lossy(request.headers().get(HOST)?.as_bytes()).into_owned());
    request.uri().authority().map(ToString::to_string).or_else(host)
}

/// Answers only calls that use a name of this machine.
pub async fn check_host_header(
    State((names, membership)): State<(AllowedHosts, MembershipWatch)>,
    request: Request,
    next: Next,
) -> Response {
    let is_certified = |host: &str| {
        let covers = |view: &_| certificate::issued(view).is_some_and(|issued| issued.covers(host));
        current_member(&membership).is_ok_and(|member| member.backend.read_view(covers))
    };
    match names.rejection_reason(&request, is_certified) {
        None => next.run(request).await,
        Some(error) => error_response(request.headers(), StatusCode::MISDIRECTED_REQUEST, error.into()),
    }
}

/// The host of `host:port`, in a comparable form.
fn normalize_host(text: &str) -> Option<String> {
    let authority: Authority = text.parse().ok()?;
    let host = authority.host().trim_end_matches('.').to_ascii_lowercase();
    (!host.is_empty()).then_some(host)
}

fn is_private_domain(host: &str) -> bool {
    let is_below = |domain: &&str| host.strip_suffix(*domain).is_some_and(|rest| rest.ends_with('.'));
    PRIVATE_DOMAINS.iter().any(is_below)
}

/// The names of this machine. Read each time, since a network may appear or change its domain while the server runs.
fn local_host_names() -> Vec<String> {
    let text = |path| std::fs::read_to_string(path).unwrap_or_default();
    parse_host_names(
        &text("/proc/sys/kernel/hostname"),
        &text("/etc/resolv.conf"),
        &text("/etc/hosts"),
    )
}

/// The full name, the short name in each search domain of the resolver, and the names beside it in the hosts file.
fn parse_host_names(hostname: &str, resolver: &str, hosts: &str) -> Vec<String> {
    let full = hostname.trim().to_ascii_lowercase();
    let short = full.split('.').next().unwrap_or_default().to_owned();
    let mut names = vec![full.clone()];
    for line in resolver.lines() {
        let mut words = line.split_whitespace();
        if matches!(words.next(), Some("search" | "domain")) {
            names.extend(words.map(|domain| format!("{short}.{}", domain.trim_matches('.').to_ascii_lowercase())));
        }
    }
    for line in hosts.to_ascii_lowercase().lines() {
        let line = line.split('#').next().unwrap_or_default();
        let aliases: Vec<&str> = line.split_whitespace().skip(1).collect();
        if aliases.contains(&full.as_str()) || aliases.contains(&short.as_str()) {
            names.extend(aliases.into_iter().map(str::to_owned));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> AllowedHosts {
        AllowedHosts(Arc::new(vec!["vms.example.com".to_owned()]))
    }

    #[test]
    fn a_name_that_a_stranger_could_own_is_not_ours() {
        for ours in [
            "127.0.0.1:50051",
            "192.168.1.10",
            "[fd00::1]:50051",
            "[::1]",
            "localhost:50051",
            "pve1:50051",
            "PVE1.lan.",
            "pve1.home.arpa:50051",
            "any.localhost",
            "VMs.example.com:443",
        ] {
            assert!(names().is_allowed(ours), "{ours}");
        }
        for strange in [
            "evil.example:50051",
            "127.0.0.1.evil.example",
            "lan.evil.example",
            "evillan.example",
            "pve1.fritz.box",
            "evil.vms.example.com",
            "a b",
            "",
            ":50051",
        ] {
            assert!(!names().is_allowed(strange), "{strange}");
        }
    }

    #[test]
    fn a_machine_has_its_name_in_its_own_domain() {
        let resolver = "nameserver 192.168.178.1\nsearch fritz.box Example.COM.\n";
        let hosts = "127.0.0.1 localhost\n127.0.1.1 pve1.example.org pve1 # by the installer\n0.0.0.0 evil.example\n";
        let names = parse_host_names("pve1\n", resolver, hosts);
        for own in ["pve1", "pve1.fritz.box", "pve1.example.com", "pve1.example.org"] {
            assert!(names.iter().any(|name| name == own), "{own}: {names:?}");
        }
        for other in ["evil.example", "fritz.box", "localhost"] {
            assert!(names.iter().all(|name| name != other), "{other}: {names:?}");
        }
    }

    #[test]
    fn a_page_of_another_site_is_refused_whatever_it_calls() {
        let problem = |host: &str, origin: &str| {
            let request = Request::builder().header(HOST, host).header(ORIGIN, origin);
            names().rejection_reason(&request.body(axum::body::Body::empty()).unwrap(), |_| false)
        };
        assert_eq!(problem("127.0.0.1:50051", "http://127.0.0.1:50051"), None);
        assert_eq!(problem("127.0.0.1:50051", "https://vms.example.com"), None);
        for origin in ["http://127.0.0.1:3000", "http://evil.example:50051", "null"] {
            let refused = Some(ApiError::CrossOrigin(origin.to_owned()));
            assert_eq!(problem("127.0.0.1:50051", origin), refused);
        }
    }
}
