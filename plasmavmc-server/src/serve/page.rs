//! Serves the files of the web page. They are the same for everybody, and need no login.
//!
//! Must never: give the page to another machine without encryption; send HSTS, which would hold for all ports of a host.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use chainfire::transport::PeerInfo;
use http::header::HeaderValue;
use http::{Method, StatusCode, header};
use plasmavmc_api::{MembershipWatch, current_member};

use super::access::is_local_peer;
use super::allowed_hosts::request_authority;
use super::gate::SharedBody;

/// The terminal needs inline styles, and the VNC viewer uses data URLs for cursors. More `connect-src` sources are
/// appended.
const BASE_CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
    trusted-types 'none'; connect-src 'self'";

pub async fn serve(State(membership): State<MembershipWatch>, request: Request, next: Next) -> Response {
    let accepted = request.headers().get(header::ACCEPT_ENCODING);
    let takes_gzip = accepted.is_some_and(|accepted| accepted.to_str().is_ok_and(|text| text.contains("gzip")));
    let is_read = [Method::GET, Method::HEAD].contains(request.method());
    let path = request.uri().path();
    let Some(file) = is_read.then(|| plasmavmc_web::find_asset(path)).flatten() else {
        // A page of an earlier version may ask for its files.
        let is_file = is_read && !["/metrics", "/docs"].contains(&path) && path.rfind('/') == Some(0);
        return match is_file {
            true => (StatusCode::NOT_FOUND, "page not found\n").into_response(),
            false => next.run(request).await,
        };
    };
    let member = current_member(&membership);
    let remote = request.extensions().get::<PeerInfo>();
    if !remote.is_some_and(|remote| remote.is_encrypted || is_local_peer(remote)) {
        return match member {
            Ok(_) => Redirect::temporary(&format!("https://{}/", request_authority(&request).unwrap_or_default()))
                .into_response(),
            // Outside of a cluster there is no certificate.
            Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
        };
    }
    // If this server fails, the page tries the other servers.
    let addresses = member.iter().flat_map(|member| member.server_addresses());
    let names = member.iter().flat_map(|member| member.web_addresses());
    let others: BTreeSet<String> = addresses.map(|address| address.to_string()).chain(names).collect();
    let policy = others.into_iter().fold(BASE_CSP.to_owned(), |policy, server| {
        match server.parse::<std::net::SocketAddr>() {
            // A policy cannot name an IPv6 address.
            Ok(address) if address.is_ipv6() => policy,
            Ok(address) if address.ip().is_loopback() => format!("{policy} http://{server} https://{server}"),
            _ => format!("{policy} https://{server}"),
        }
    });
    let caching = if file.is_immutable {
        "max-age=31536000, immutable"
    } else {
        "no-cache"
    };
    let headers = [
        (header::CONTENT_SECURITY_POLICY, policy.as_str()),
        (header::CONTENT_TYPE, file.media_type),
        (header::CACHE_CONTROL, caching),
        (header::VARY, "accept-encoding"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    let mut response = (headers, Body::from(if takes_gzip { file.gzip } else { file.plain })).into_response();
    response.extensions_mut().insert(SharedBody);
    if takes_gzip {
        response
            .headers_mut()
            .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}
