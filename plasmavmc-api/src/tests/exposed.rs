//! Exposed ports of VMs.

use std::num::NonZeroU16;

use chainfire::kv::Txn;
use plasmavmc_store::{Entry, kv_key};
use plasmavmc_types::VmId;
use uuid::Uuid;

use super::networks::{plugged, private};
use super::*;
use crate::backend::Backend;
use crate::networks::create as create_network;
use crate::simulated::TxnFault;
use crate::vms::update::update;

fn exposed(port: u32) -> Vec<api::ExposedPort> {
    vec![api::ExposedPort {
        port,
        guest_port: 80,
        udp: false,
    }]
}

async fn create_exposing(backend: &Backend, name: &str, port: u32) -> Result<api::Vm, ApiError> {
    let request = api::CreateVmRequest {
        exposed_ports: exposed(port),
        ..plugged(name, "blue", "")
    };
    create::create(backend, request, patient()).await
}

async fn expose(backend: &Backend, name: &str, ports: Vec<api::ExposedPort>) -> Result<api::Vm, ApiError> {
    let request = api::UpdateVmRequest {
        id: name.to_owned(),
        spec: Some(api::VmSpec {
            exposed_ports: ports,
            ..Default::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["exposed_ports".to_owned()],
        }),
        ..Default::default()
    };
    update(backend, request, patient()).await
}

#[tokio::test(start_paused = true)]
async fn a_port_leads_to_one_vm_until_that_gives_it_up() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let backend = &cluster.backend;
    create_network(backend, private("blue", "")).await.unwrap();
    create_exposing(backend, "web", 8080).await.unwrap();
    let taken = create_exposing(backend, "db", 8080).await;
    let says = "is 8080, which is already used by VM web";
    check(taken, Code::InvalidArgument, "INVALID_ARGUMENT", says);

    create_exposing(backend, "db", 8081).await.unwrap();
    check_fields(expose(backend, "db", exposed(8080)).await, &["exposed_ports[0].port"]);
    expose(backend, "web", Vec::new()).await.unwrap();
    expose(backend, "db", exposed(8080)).await.unwrap();
    expose(backend, "web", exposed(8081)).await.unwrap();

    delete(&cluster, "db", false, 0).await.unwrap();
    create_exposing(backend, "next", 8080).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn whoever_is_second_at_a_port_is_told_so() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let backend = &cluster.backend;
    create_network(backend, private("blue", "")).await.unwrap();
    let vm = VmId::from_uuid(Uuid::from_u128(7));
    let rival = Entry::ExposedPort(NonZeroU16::new(8080).unwrap(), vm);
    let put = Txn::put(kv_key(&rival.key()), rival.encode());
    cluster.link.inject_fault(TxnFault::PrecededBy(put));
    check_fields(create_exposing(backend, "web", 8080).await, &["exposed_ports[0].port"]);
}
