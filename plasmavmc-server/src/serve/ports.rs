//! The client port: every public service, gRPC-web, REST, health, reflection, `/metrics` and the web page.

use std::sync::Arc;

use async_trait::async_trait;
use axum::middleware::from_fn_with_state;
use axum::routing::{any, get};
use chainfire::kv::{Consistency, GetResult, Key, Kv, KvError, RangePage, RangeQuery, Txn, TxnResult, WatchStream};
use chainfire::service::KvService;
use plasmavmc_api::{Api, MembershipWatch, current_member};
use plasmavmc_proto::api;
use plasmavmc_store::task;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tonic_web::GrpcWebLayer;
use tower::ServiceExt as _;

use super::allowed_hosts::AllowedHosts;
use super::audit::AuditLog;
use super::methods::MethodTable;
use super::metrics::ServerMetrics;
use super::middleware::MiddlewareState;
use super::{allowed_hosts, audit, gate, manual, middleware, page, proxmox, rest, websocket};
use crate::cluster::ClusterService;

/// The largest request about one object.
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// The largest request. Environments have many VMs, each with its scripts.
pub(super) const MAX_ENVIRONMENT_BYTES: usize = 4 << 20;

/// The largest request to the reflection service.
const MAX_REFLECTION_BYTES: usize = 4 << 10;

/// The parts of the client port.
pub struct ClientPort {
    pub cluster: ClusterService,
    pub membership: MembershipWatch,
    pub allowed_hosts: AllowedHosts,
    pub has_proxmox_api: bool,
    pub manual: std::path::PathBuf,
    pub store_metrics: Arc<chainfire::metrics::Metrics>,
    pub stop: CancellationToken,
}

/// This service also answers outside of a cluster.
const CLUSTER_SERVICE: &str = api::cluster_service_server::SERVICE_NAME;

const SERVICE_NAMES: [&str; 20] = [
    api::alert_service_server::SERVICE_NAME,
    api::certificate_service_server::SERVICE_NAME,
    api::vm_service_server::SERVICE_NAME,
    api::guest_service_server::SERVICE_NAME,
    api::host_service_server::SERVICE_NAME,
    api::network_service_server::SERVICE_NAME,
    api::image_service_server::SERVICE_NAME,
    api::volume_service_server::SERVICE_NAME,
    api::pool_service_server::SERVICE_NAME,
    api::device_service_server::SERVICE_NAME,
    api::operation_service_server::SERVICE_NAME,
    api::event_service_server::SERVICE_NAME,
    api::environment_service_server::SERVICE_NAME,
    api::user_service_server::SERVICE_NAME,
    api::backup_service_server::SERVICE_NAME,
    api::snapshot_service_server::SERVICE_NAME,
    api::transfer_service_server::SERVICE_NAME,
    api::upgrade_service_server::SERVICE_NAME,
    CLUSTER_SERVICE,
    "chainfire.Kv",
];

/// What the client port serves.
pub(super) fn method_table() -> Result<MethodTable, tonic_reflection::server::Error> {
    MethodTable::for_services(&[&SERVICE_NAMES[..], &["grpc.health.v1.Health"]].concat())
}

impl ClientPort {
    pub fn router(self) -> Result<axum::Router, tonic_reflection::server::Error> {
        let methods = Arc::new(method_table()?);
        let calls = MiddlewareState {
            metrics: ServerMetrics::default(),
            methods: Arc::clone(&methods),
            audit: AuditLog::start(self.membership.clone()),
            membership: self.membership,
        };
        let service = Arc::new(Api::new(calls.membership.clone()));
        let (health, health_service) = tonic_health::server::health_reporter();
        task::spawn(report_health(health, calls.membership.clone(), self.stop.clone()));
        let kv = Arc::new(MemberKv {
            membership: calls.membership.clone(),
        });
        let store = KvService::new(kv, self.stop).into_server();
        let reflection = methods.reflection_builder().build_v1()?;
        let alpha_reflection = methods.reflection_builder().build_v1alpha()?;
        let routes = api::add_cluster_service(service_routes(service), Arc::new(self.cluster), MAX_REQUEST_BYTES)
            .add_service(store.max_decoding_message_size(MAX_REQUEST_BYTES))
            .add_service(health_service)
            .add_service(reflection.max_decoding_message_size(MAX_REFLECTION_BYTES))
            .add_service(alpha_reflection.max_decoding_message_size(MAX_REFLECTION_BYTES))
            .prepare();
        // Only around gRPC: this layer would answer plain HTTP with an error.
        let grpc = tower::ServiceBuilder::new()
            .map_response(|response: http::Response<_>| response.map(axum::body::Body::new))
            .layer(GrpcWebLayer::new())
            .service(routes.map_request(inspect_messages));
        let grpc = axum::Router::new()
            .fallback_service(grpc)
            .layer(from_fn_with_state(calls.clone(), middleware::handle_call));
        let page = from_fn_with_state(calls.membership.clone(), page::serve);
        let names = (self.allowed_hosts, calls.membership.clone());
        let mut router = axum::Router::new();
        for route in manual::ROUTES {
            router = router.route(route, get(manual::serve).with_state(self.manual.clone()));
        }
        if self.has_proxmox_api {
            router = router.route(proxmox::ROUTE, any(proxmox::handle).with_state(grpc.clone()));
        }
        Ok(router
            .route(
                websocket::CONSOLE_ROUTE,
                any(websocket::handle_upgrade).with_state(grpc.clone()),
            )
            .route(rest::OPENAPI_PATH, get(rest::openapi_document))
            .route(rest::ROUTE, any(rest::handle).with_state(grpc.clone()))
            .route(
                "/metrics",
                get(middleware::metrics).with_state((calls, self.store_metrics)),
            )
            .fallback_service(grpc)
            .layer(page)
            .layer(from_fn_with_state(names, allowed_hosts::check_host_header))
            // The last one, so that it is around all routes and layers.
            .layer(from_fn_with_state(gate::Gate::default(), gate::charge)))
    }
}

fn inspect_messages(request: http::Request<tonic::body::Body>) -> http::Request<tonic::body::Body> {
    audit::capture_target(gate::requests::limit_messages(request))
}

fn service_routes(service: Arc<Api>) -> Routes {
    let routes = api::add_vm_service(Routes::default(), service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_guest_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_host_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_network_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_image_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_volume_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_pool_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_device_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_operation_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_user_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_upgrade_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_environment_service(routes, service.clone(), MAX_ENVIRONMENT_BYTES);
    let routes = api::add_alert_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_certificate_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_snapshot_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_backup_service(routes, service.clone(), MAX_REQUEST_BYTES);
    let routes = api::add_transfer_service(routes, service.clone(), MAX_REQUEST_BYTES);
    api::add_event_service(routes, service, MAX_REQUEST_BYTES)
}

/// A server without a cluster is healthy: it waits for its operator. Only the other services are unavailable.
async fn report_health(health: HealthReporter, mut membership: MembershipWatch, stop: CancellationToken) {
    loop {
        let is_member = membership.borrow_and_update().member().is_ok();
        for name in SERVICE_NAMES {
            let serves = is_member || name == CLUSTER_SERVICE;
            let status = match serves {
                true => ServingStatus::Serving,
                false => ServingStatus::NotServing,
            };
            health.set_service_status(name, status).await;
        }
        health.set_service_status("", ServingStatus::Serving).await;
        tokio::select! {
            () = stop.cancelled() => return,
            changed = membership.changed() => if changed.is_err() { return },
        }
    }
}

/// The store through this server's member, once there is one; only for reading.
#[derive(Debug)]
struct MemberKv {
    membership: MembershipWatch,
}

impl MemberKv {
    fn kv(&self) -> Result<Arc<dyn Kv>, KvError> {
        let member = current_member(&self.membership);
        member
            .map(|member| Arc::clone(&member.backend.kv))
            .map_err(|error| KvError::Unavailable {
                reason: error.to_string(),
            })
    }
}

#[async_trait]
impl Kv for MemberKv {
    async fn get(&self, key: Key, consistency: Consistency) -> Result<GetResult, KvError> {
        self.kv()?.get(key, consistency).await
    }

    async fn range(&self, query: RangeQuery) -> Result<RangePage, KvError> {
        self.kv()?.range(query).await
    }

    async fn txn(&self, _: Txn) -> Result<TxnResult, KvError> {
        // No served method leads here. This refuses the write if one ever does.
        let reason = "the store is read-only on this port".to_owned();
        Err(KvError::Malformed { reason })
    }

    async fn watch(&self, prefix: Key, from: u64) -> Result<WatchStream, KvError> {
        self.kv()?.watch(prefix, from).await
    }
}
