//! Unknown names are refused, and the errors list the known ones.

use api::disk_location::Location;
use plasmavmc_proto::api;

use super::*;
use crate::vms::update;

#[tokio::test(start_paused = true)]
async fn a_pool_and_a_network_that_no_host_has_are_refused_with_those_there_are() {
    let (cluster, _controller) = SimulatedCluster::with_leader(1).await;
    let disk = |pool: &str| api::Disk {
        name: "root".to_owned(),
        size_mb: 8,
        location: Some(api::DiskLocation {
            location: Some(Location::Volume(api::Volume {
                pool: pool.to_owned(),
                volume: "root".to_owned(),
            })),
        }),
        ..Default::default()
    };
    let create = |pool: &str| {
        let request = api::CreateVmRequest {
            disks: vec![disk(pool)],
            ..small("web")
        };
        create::create(&cluster.backend, request, patient())
    };
    let misspelt = create("defalt").await;
    check_fields(misspelt.clone(), &["disks[0].location"]);
    let says = "refers to pool 'defalt', which does not exist on any host; available: default";
    check(misspelt, Code::InvalidArgument, "INVALID_ARGUMENT", says);
    create("default").await.unwrap();

    let spec = api::VmSpec {
        nics: vec![api::Nic {
            name: "net0".to_owned(),
            network: Some(api::nic::Network::Bridge("br9".to_owned())),
            ..Default::default()
        }],
        ..Default::default()
    };
    let change = api::UpdateVmRequest {
        id: "web".to_owned(),
        spec: Some(spec),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["nics".to_owned()],
        }),
        ..Default::default()
    };
    check_fields(
        update::update(&cluster.backend, change, patient()).await,
        &["nics[0].network"],
    );
}
