//! Calls this server's own gRPC services for a client that speaks something else. Such a call passes the same middleware
//! as any other, so logins, roles, limits and the audit log need no second implementation.
//!
//! Must never: give a client the access of root because its call now looks like that of a local gRPC program.

use std::convert::Infallible;
use std::task::{Context, Poll};

use axum::Router;
use axum::routing::future::RouteFuture;
use bytes::Bytes;
use chainfire::transport::PeerInfo;
use http::header::{AUTHORIZATION, COOKIE, VIA};
use http::{HeaderMap, HeaderValue, Request};
use plasmavmc_api::caller::ProxmoxCall;
use tonic::transport::server::TcpConnectInfo;
use tower::Service;

use super::access::PROXY_HEADERS;
use super::gate::Bill;
use super::middleware::REQUEST_ID_HEADER;

/// A channel for gRPC clients, whose calls are those of one HTTP client.
#[derive(Debug, Clone)]
pub struct InProcessChannel {
    services: Router,
    headers: HeaderMap,
    peer: Option<PeerInfo>,
    connection: Option<TcpConnectInfo>,
    is_proxmox: bool,
    bill: Option<Bill>,
}

impl InProcessChannel {
    /// With the connection and the credentials of this request.
    pub fn new<B>(services: Router, request: &Request<B>) -> Self {
        let is_passed_on = |name: &&http::HeaderName| {
            [AUTHORIZATION, COOKIE, REQUEST_ID_HEADER].contains(name) || PROXY_HEADERS.contains(&name.as_str())
        };
        let headers = request.headers().iter().filter(|(name, _)| is_passed_on(name));
        let mut headers: HeaderMap = headers.map(|(name, value)| (name.clone(), value.clone())).collect();
        let peer = request.extensions().get::<PeerInfo>().cloned();
        if !peer.as_ref().is_some_and(|peer| peer.is_unix) {
            headers.insert(VIA, HeaderValue::from_static("1.1 plasmavmc"));
        }
        Self {
            services,
            headers,
            peer,
            connection: request.extensions().get().cloned(),
            is_proxmox: false,
            bill: request.extensions().get().cloned(),
        }
    }

    /// The same client, whose login may be a ticket.
    pub fn for_proxmox(mut self) -> Self {
        self.is_proxmox = true;
        self
    }

    /// The same client, known by this value of `authorization` and nothing else.
    pub fn with_login(mut self, authorization: HeaderValue) -> Self {
        self.headers.insert(AUTHORIZATION, authorization);
        self.peer.iter_mut().for_each(|peer| peer.certificate = None);
        self
    }
}

impl<B> Service<Request<B>> for InProcessChannel
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = axum::response::Response;
    type Error = Infallible;
    type Future = RouteFuture<Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        request.headers_mut().extend(self.headers.clone());
        if let Some(peer) = self.peer.clone() {
            request.extensions_mut().insert(peer);
        }
        if let Some(connection) = self.connection.clone() {
            request.extensions_mut().insert(connection);
        }
        if self.is_proxmox {
            request.extensions_mut().insert(ProxmoxCall);
        }
        if let Some(bill) = self.bill.clone() {
            request.extensions_mut().insert(bill);
        }
        self.services.call(request)
    }
}
