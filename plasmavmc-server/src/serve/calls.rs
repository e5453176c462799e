//! What happens around every call: its caller is recognized, it gets an id, is measured, and is logged. Methods that this
//! port does not serve are refused here, and so are calls to the store while this server belongs to no cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use chainfire::transport::Remote;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use plasmavmc_api::caller::{Identity, OnlyRead};
use plasmavmc_api::shares::Stock;
use plasmavmc_api::{ApiError, BrowserError, MembershipWatch, member_of};
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_proto::convert::code::code_name;
use plasmavmc_types::Role;
use tokio::time::Instant;
use tonic::transport::server::TcpConnectInfo;
use tonic::{Code, Status};
use tracing::Instrument;
use uuid::Uuid;

use super::access::{Needs, Side, browser};
use super::audit::{Audit, Field};
use super::methods::{Method, Methods};
use super::metrics::Metrics;
use super::{access, arriving, audit, guests};

/// Callers may send an id of their own, which then appears in the log.
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const LONGEST_ID: usize = 64;
/// A call that takes longer is logged, unless it is a stream.
const SLOW: Duration = Duration::from_millis(500);

/// What the handling of all calls shares.
#[derive(Debug, Clone)]
pub struct Calls {
    pub metrics: Metrics,
    pub methods: Arc<Methods>,
    /// Memory for incomplete requests.
    pub arriving: Stock,
    pub audit: Audit,
    pub membership: MembershipWatch,
}

impl Calls {
    /// Why a call is refused, if it is.
    fn problem(&self, method: Option<Method>, path: &str) -> Option<ApiError> {
        match method {
            None => Some(ApiError::NoMethod(path.to_owned())),
            Some(_) if path.starts_with("/chainfire.") => member_of(&self.membership).err(),
            Some(_) => None,
        }
    }

    /// Tells the service who calls. Returns the login, if the call depends on it.
    fn introduce(
        &self,
        caller: Option<Identity>,
        login: Option<HeaderValue>,
        request: &mut Request,
    ) -> Result<Option<HeaderValue>, ApiError> {
        let Some(caller) = caller else { return Ok(None) };
        request.extensions_mut().insert(caller);
        if let Some(key) = login.as_ref().and_then(browser::Key::read) {
            let (_, browser) = key.find(&*member_of(&self.membership)?).ok_or(BrowserError::Ended)?;
            request.extensions_mut().insert(browser);
        }
        Ok(login)
    }

    /// Gives the request a deadline for its arrival, unless it is a stream.
    fn bounded(&self, method: Option<Method>, request: Request) -> Request {
        if method.is_some_and(|method| method.takes_stream) {
            return request;
        }
        let peer = request.extensions().get::<TcpConnectInfo>();
        let share = self.arriving.share(peer.and_then(TcpConnectInfo::remote_addr));
        request.map(|body| arriving::bounded(body, share))
    }
}

pub async fn around(State(calls): State<Calls>, mut request: Request, next: Next) -> Response {
    let path = request.uri().path().to_owned();
    let id = request_id(request.headers());
    let method = calls.methods.find(&path);
    // Clients can call any path, but the metric must have few labels.
    let name = if method.is_some() { path.as_str() } else { "unknown" };
    let began = Instant::now();
    let needs = method.map_or(Needs::Role(Role::Viewer), |method| method.needs);
    let remote = request.extensions().get::<Remote>().cloned();
    let from = remote
        .as_ref()
        .map(|remote| remote.address.to_string())
        .unwrap_or_default();
    let ip = ip_of(remote.as_ref());
    // Whoever shows a certificate is a host, and needs no login.
    let is_host = remote.as_ref().is_some_and(|remote| remote.certificate.is_some());
    let login = browser::authorization(request.headers()).filter(|_| !is_host);
    let admitted = access::admit(&calls.membership, needs, remote, request.headers()).await;
    let who = who(&admitted).to_owned();
    let span = tracing::info_span!("call", id = %id, method = %name, %who, %from, object = tracing::field::Empty);
    let object = method.map_or(Field::Nowhere, |method| method.object);
    let mut call = calls.audit.call(&who, ip, name, audit::is_noted(needs, name), object);
    request.extensions_mut().insert(call.target.clone());
    let admitted = admitted.and_then(|caller| calls.problem(method, &path).map_or(Ok(caller), Err));
    let mut response = match admitted.and_then(|caller| calls.introduce(caller, login, &mut request)) {
        Err(error @ ApiError::NoMethod(_)) => refusal(request.headers(), StatusCode::NOT_FOUND, error.into()),
        Err(error) => refusal(request.headers(), StatusCode::FORBIDDEN, error.into()),
        Ok(login) => {
            let while_valid = |is_stream: fn(Method) -> bool, side, body| {
                let login = login.as_ref().filter(|_| method.is_some_and(is_stream));
                access::while_valid(&calls.membership, login, body, side)
            };
            let request = request.map(|body| while_valid(|method| method.takes_stream, Side::Request, body));
            let response = next.run(calls.bounded(method, request)).instrument(span.clone()).await;
            response.map(|body| while_valid(|method| method.gives_stream, Side::Response, body))
        }
    };
    let took = began.elapsed();
    // A call that fails at once has its status in the response headers; a stream may fail later.
    let status = Status::from_header_map(response.headers());
    if let Some(object) = call.target.get() {
        span.record("object", object);
    }
    call.is_change &= response.extensions().get::<OnlyRead>().is_none();
    call.ended(audit::outcome(&response, status.as_ref()));
    if !path.starts_with("/grpc.health.") {
        let code = status.as_ref().map_or(Code::Ok, Status::code);
        calls.metrics.note_call(name, code_name(code), took);
        span.in_scope(|| log(status.as_ref(), took, is_change(needs, &path)));
    }
    if let Ok(value) = HeaderValue::from_str(&id) {
        response.headers_mut().insert(REQUEST_ID, value);
    }
    response
}

fn who(admitted: &Result<Option<Identity>, ApiError>) -> &str {
    match admitted {
        Ok(Some(caller)) => &caller.who,
        Err(ApiError::RoleTooLow { who, .. }) => who,
        Ok(None) | Err(_) => "",
    }
}

fn ip_of(remote: Option<&Remote>) -> IpAddr {
    remote.map_or(Ipv4Addr::UNSPECIFIED.into(), |remote| remote.address.ip())
}

/// Whether a call may change something. Those are always logged.
fn is_change(needs: Needs, path: &str) -> bool {
    needs != Needs::Role(Role::Viewer) && !path.starts_with("/chainfire.")
}

/// A response that the caller understands: gRPC, or a line of text.
pub fn refusal(headers: &HeaderMap, code: StatusCode, status: Status) -> Response {
    let is_grpc = |kind: &&HeaderValue| kind.as_bytes().starts_with(b"application/grpc");
    match headers.get(CONTENT_TYPE).filter(is_grpc) {
        Some(kind) => {
            let mut response = status.into_http::<axum::body::Body>();
            response.headers_mut().insert(CONTENT_TYPE, kind.clone());
            response
        }
        None => (code, format!("{}\n", status.message())).into_response(),
    }
}

fn request_id(headers: &HeaderMap) -> String {
    let given = headers.get(REQUEST_ID).and_then(|id| id.to_str().ok());
    let is_fit = |id: &&str| !id.is_empty() && id.len() <= LONGEST_ID && id.bytes().all(|byte| byte.is_ascii_graphic());
    match given.filter(is_fit) {
        Some(id) => id.to_owned(),
        None => Uuid::new_v4().simple().to_string()[..16].to_owned(),
    }
}

fn log(status: Option<&Status>, took: Duration, is_change: bool) {
    let took_ms = took.as_millis();
    match status.filter(|status| status.code() != Code::Ok) {
        Some(status) if matches!(status.code(), Code::Internal | Code::Unknown) => {
            tracing::warn!(code = code_name(status.code()), message = status.message(), %took_ms, "failed");
        }
        Some(status) => {
            tracing::info!(code = code_name(status.code()), message = status.message(), %took_ms, "refused");
        }
        None if is_change || took >= SLOW => tracing::info!(%took_ms, "answered"),
        None => tracing::debug!(%took_ms, "answered"),
    }
}

/// Serves `/metrics`.
pub async fn metrics(
    State((calls, store)): State<(Calls, Arc<chainfire::metrics::Metrics>)>,
    remote: Option<Extension<Remote>>,
    headers: HeaderMap,
) -> Response {
    let remote = remote.map(|Extension(remote)| remote);
    let ip = ip_of(remote.as_ref());
    let viewer = Needs::Role(Role::Viewer);
    let admitted = access::admit(&calls.membership, viewer, remote, &headers).await;
    let who = who(&admitted).to_owned();
    let refused = match admitted {
        // They name the VMs.
        Ok(Some(caller)) if caller.scope.is_limited() => {
            Some(ApiError::from(Rejection::needs_full_view("read the metrics")))
        }
        Ok(_) => None,
        Err(error) => Some(error),
    };
    if let Some(error) = refused {
        tracing::info!(%error, "metrics request denied");
        let call = calls.audit.call(&who, ip, "/metrics", false, Field::Nowhere);
        let status = Status::from(error);
        call.ended(audit::outcome_of(&status));
        return refusal(&headers, StatusCode::UNAUTHORIZED, status);
    }
    let mut text = store.render();
    if let Ok(place) = member_of(&calls.membership) {
        place.backend.look(|view, heard| calls.metrics.show(view, heard));
        text = guests::render_after(&text, place.local.all_telemetry());
    }
    let text = calls.metrics.render_after(&text);
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(http::header::CONTENT_TYPE, kind)], text).into_response()
}
