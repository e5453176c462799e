//! Middleware for every call: authentication, request id, metrics and logging. It rejects methods that this port does
//! not serve, and store calls while this server belongs to no cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use chainfire::transport::PeerInfo;
use http::header::CONTENT_TYPE;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, StatusCode};
use plasmavmc_api::caller::{Identity, ReadOnlyMarker};
use plasmavmc_api::{ApiError, BrowserLoginError, MembershipWatch, current_member};
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_proto::convert::code::code_name;
use plasmavmc_types::Role;
use tokio::time::Instant;
use tonic::{Code, Status};
use tracing::Instrument;
use uuid::Uuid;

use super::access::{BodySide, RequiredAccess, browser};
use super::audit::{AuditLog, TargetField};
use super::gate::Bill;
use super::gate::requests::AdmittedCall;
use super::methods::{MethodInfo, MethodTable};
use super::metrics::{ServerMetrics, to_prometheus_text};
use super::{access, audit, guest_metrics};

/// Callers may send an id of their own, which then appears in the log.
pub const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("x-request-id");
const MAX_REQUEST_ID_LEN: usize = 64;
/// A call that takes longer is logged, unless it is a stream.
const SLOW_CALL_THRESHOLD: Duration = Duration::from_millis(500);

/// State shared by the middleware of all calls.
#[derive(Debug, Clone)]
pub struct MiddlewareState {
    pub metrics: ServerMetrics,
    pub methods: Arc<MethodTable>,
    pub audit: AuditLog,
    pub membership: MembershipWatch,
}

impl MiddlewareState {
    /// Attaches the caller's identity to the request. Returns the login, if the call depends on it.
    fn attach_identity(
        &self,
        caller: Option<Identity>,
        login: Option<HeaderValue>,
        request: &mut Request,
    ) -> Result<Option<HeaderValue>, ApiError> {
        let Some(caller) = caller else { return Ok(None) };
        request.extensions_mut().insert(caller);
        if let Some(key) = login.as_ref().and_then(browser::BrowserCredential::parse) {
            let (_, browser) = key
                .find_login(&*current_member(&self.membership)?)
                .ok_or(BrowserLoginError::Ended)?;
            request.extensions_mut().insert(browser);
        }
        Ok(login)
    }

    /// Charges a call to its caller, unless it is refused. Its messages are charged as they arrive.
    fn admit_call(
        &self,
        method: Option<MethodInfo>,
        path: &str,
        bill: &Bill,
        request: &mut Request,
    ) -> Result<(), ApiError> {
        let method = method.ok_or_else(|| ApiError::UnknownMethod(path.to_owned()))?;
        if path.starts_with("/chainfire.") {
            current_member(&self.membership)?;
        }
        bill.add_call(method)?;
        request.extensions_mut().insert(bill.account());
        request.extensions_mut().insert(AdmittedCall {
            bill: bill.clone(),
            method,
            methods: Arc::clone(&self.methods),
        });
        Ok(())
    }
}

pub async fn handle_call(
    State(calls): State<MiddlewareState>,
    Extension(bill): Extension<Bill>,
    mut request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path().to_owned();
    let id = request_id(request.headers());
    let method = calls.methods.find(&path);
    // Clients can call any path, but the metric must have few labels.
    let name = if method.is_some() { path.as_str() } else { "unknown" };
    let began = Instant::now();
    let needs = method.map_or(RequiredAccess::Role(Role::Viewer), |method| method.access);
    let remote = request.extensions().get::<PeerInfo>().cloned();
    let from = remote
        .as_ref()
        .map(|remote| remote.address.to_string())
        .unwrap_or_default();
    let ip = remote_ip(remote.as_ref());
    // A caller with a client certificate is a host, and needs no login.
    let is_host = remote.as_ref().is_some_and(|remote| remote.certificate.is_some());
    let login = browser::authorization(request.headers()).filter(|_| !is_host);
    let admitted = access::authorize(&calls.membership, needs, request.headers(), request.extensions(), &bill).await;
    let who = caller_name(&admitted).to_owned();
    let span = tracing::info_span!("call", id = %id, method = %name, %who, %from, object = tracing::field::Empty);
    let object = method.map_or(TargetField::Absent, |method| method.target_field);
    let mut call = calls
        .audit
        .begin_call(&who, ip, name, audit::is_audited(needs, name), object);
    if let Ok(Some(Identity { token: Some(token), .. })) = &admitted {
        call.set_token(token);
    }
    request.extensions_mut().insert(call.target.clone());
    let admitted = admitted.and_then(|caller| calls.admit_call(method, &path, &bill, &mut request).map(|()| caller));
    let admitted = in_turn(admitted, &bill).await;
    let mut response = match admitted.and_then(|caller| calls.attach_identity(caller, login, &mut request)) {
        Err(error @ ApiError::UnknownMethod(_)) => {
            error_response(request.headers(), StatusCode::NOT_FOUND, error.into())
        }
        Err(error) => error_response(request.headers(), StatusCode::FORBIDDEN, error.into()),
        Ok(login) => {
            let while_valid = |is_stream: fn(MethodInfo) -> bool, side, body| {
                let login = login.as_ref().filter(|_| method.is_some_and(is_stream));
                access::end_on_revocation(&calls.membership, login, body, side)
            };
            let request = request.map(|body| while_valid(|method| method.client_streaming, BodySide::Request, body));
            let response = next.run(request).instrument(span.clone()).await;
            response.map(|body| while_valid(|method| method.server_streaming, BodySide::Response, body))
        }
    };
    let took = began.elapsed();
    // A call that fails at once has its status in the response headers; a stream may fail later.
    let status = Status::from_header_map(response.headers());
    if let Some(object) = call.object() {
        span.record("object", object);
    }
    call.is_mutation &= response.extensions().get::<ReadOnlyMarker>().is_none();
    call.finish(audit::response_outcome(&response, status.as_ref()));
    if !path.starts_with("/grpc.health.") {
        let code = status.as_ref().map_or(Code::Ok, Status::code);
        calls.metrics.record_call(name, code_name(code), took);
        span.in_scope(|| log_call(status.as_ref(), took, is_mutation(needs, &path)));
    }
    if let Ok(value) = HeaderValue::from_str(&id) {
        response.headers_mut().insert(REQUEST_ID_HEADER, value);
    }
    response
}

/// Lets a caller who was admitted wait for its share of a processor.
async fn in_turn(admitted: Result<Option<Identity>, ApiError>, bill: &Bill) -> Result<Option<Identity>, ApiError> {
    let caller = admitted?;
    bill.wait_for_turn().await?;
    Ok(caller)
}

fn caller_name(admitted: &Result<Option<Identity>, ApiError>) -> &str {
    match admitted {
        Ok(Some(caller)) => &caller.name,
        Err(ApiError::RoleTooLow { who, .. }) => who,
        Ok(None) | Err(_) => "",
    }
}

fn remote_ip(remote: Option<&PeerInfo>) -> IpAddr {
    remote.map_or(Ipv4Addr::UNSPECIFIED.into(), |remote| remote.address.ip())
}

/// Whether a call may change something. Those are always logged.
fn is_mutation(needs: RequiredAccess, path: &str) -> bool {
    needs != RequiredAccess::Role(Role::Viewer) && !path.starts_with("/chainfire.")
}

/// A response that the caller understands: gRPC, or a line of text.
pub fn error_response(headers: &HeaderMap, code: StatusCode, status: Status) -> Response {
    let is_grpc = |kind: &&HeaderValue| kind.as_bytes().starts_with(b"application/grpc");
    match headers.get(CONTENT_TYPE).filter(is_grpc) {
        Some(kind) => {
            let mut response = status.into_http::<axum::body::Body>();
            response.headers_mut().insert(CONTENT_TYPE, kind.clone());
            response
        }
        None if status.code() == Code::ResourceExhausted => {
            (StatusCode::TOO_MANY_REQUESTS, format!("{}\n", status.message())).into_response()
        }
        None => (code, format!("{}\n", status.message())).into_response(),
    }
}

fn request_id(headers: &HeaderMap) -> String {
    let given = headers.get(REQUEST_ID_HEADER).and_then(|id| id.to_str().ok());
    let is_valid =
        |id: &&str| !id.is_empty() && id.len() <= MAX_REQUEST_ID_LEN && id.bytes().all(|byte| byte.is_ascii_graphic());
    match given.filter(is_valid) {
        Some(id) => id.to_owned(),
        None => Uuid::new_v4().simple().to_string()[..16].to_owned(),
    }
}

fn log_call(status: Option<&Status>, took: Duration, is_change: bool) {
    let took_ms = took.as_millis();
    match status.filter(|status| status.code() != Code::Ok) {
        Some(status) if matches!(status.code(), Code::Internal | Code::Unknown) => {
            tracing::warn!(code = code_name(status.code()), message = status.message(), %took_ms, "failed");
        }
        Some(status) => {
            tracing::info!(code = code_name(status.code()), message = status.message(), %took_ms, "refused");
        }
        None if is_change || took >= SLOW_CALL_THRESHOLD => tracing::info!(%took_ms, "answered"),
        None => tracing::debug!(%took_ms, "answered"),
    }
}

/// Serves `/metrics`.
pub async fn metrics(
    State((calls, store)): State<(MiddlewareState, Arc<chainfire::metrics::Metrics>)>,
    extensions: Extensions,
    Extension(bill): Extension<Bill>,
    headers: HeaderMap,
) -> Response {
    let ip = remote_ip(extensions.get::<PeerInfo>());
    let viewer = RequiredAccess::Role(Role::Viewer);
    let admitted = access::authorize(&calls.membership, viewer, &headers, &extensions, &bill).await;
    let who = caller_name(&admitted).to_owned();
    let refused = match in_turn(admitted, &bill).await {
        // The metrics contain VM names.
        Ok(Some(caller)) if caller.scope.is_limited() => {
            Some(ApiError::from(Rejection::needs_all_vm_access("read the metrics")))
        }
        Ok(_) => None,
        Err(error) => Some(error),
    };
    if let Some(error) = refused {
        tracing::info!(%error, "metrics request denied");
        let call = calls.audit.begin_call(&who, ip, "/metrics", false, TargetField::Absent);
        let status = Status::from(error);
        call.finish(audit::status_outcome(&status));
        return error_response(&headers, StatusCode::UNAUTHORIZED, status);
    }
    let mut text = store.render();
    if let Ok(member) = current_member(&calls.membership) {
        member
            .backend
            .read_with_heartbeats(|view, heartbeat_ages| calls.metrics.update_from_view(view, heartbeat_ages));
        calls.metrics.count_problems(&plasmavmc_api::health::problems(&member));
        text = guest_metrics::append_metrics(&text, member.local.all_telemetry());
    }
    let text = calls.metrics.append_to(&text);
    let accepted = headers.get(http::header::ACCEPT).and_then(|kinds| kinds.to_str().ok());
    let (kind, text) = match accepted.is_some_and(|kinds| kinds.contains("openmetrics")) {
        true => ("application/openmetrics-text; version=1.0.0; charset=utf-8", text),
        false => ("text/plain; version=0.0.4; charset=utf-8", to_prometheus_text(&text)),
    };
    ([(http::header::CONTENT_TYPE, kind)], text).into_response()
}
