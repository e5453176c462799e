//! Members of the store that show each other certificates, and want to see those of clients.

use std::net::{Ipv4Addr, TcpListener};
use std::time::Duration;

use anyhow::Result;
use plasmavmc_identity::{Authority, connects_to};
use plasmavmc_tests::bench::certificates::Certificates;
use plasmavmc_tests::bench::client::Client;
use plasmavmc_tests::bench::cluster::{Blueprint, Cluster};
use plasmavmc_tests::bench::programs::{Address, Product};
use plasmavmc_tests::members::binary;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::client::Resumption;

const CALL: Duration = Duration::from_secs(10);

async fn put(address: &Address) -> Result<()> {
    let mut client = Client::connect(Product::ChainFire, address, CALL).await?;
    client.put("key".into(), "value".into()).await
}

async fn only_with_a_certificate() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let certificates = Certificates::make(dir.path().join("tls"))?;
    let members = dir.path().join("members");
    let mut founders = Vec::new();
    for name in ["m1", "m2", "m3"] {
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.to_string();
        founders.push(Address {
            name: name.to_owned(),
            dir: members.join(name),
            client: address.clone(),
            peer: address,
            certificates: Some(certificates.clone()),
        });
    }
    let cluster = Cluster::found(Blueprint {
        product: Product::ChainFire,
        program: binary()?,
        environment: Vec::new(),
        // Each member leads its own.
        group: 0,
        dir: members,
        founders,
    })
    .await?;
    let known = cluster.address(0);
    put(known).await?;

    let mut nameless = ClientConfig::clone(&certificates.connects);
    let nobody = connects_to(Authority::generate()?.fingerprint())?;
    nameless.client_auth_cert_resolver = nobody.client_auth_cert_resolver.clone();
    // A resumed session would have the certificate of the earlier one.
    nameless.resumption = Resumption::disabled();
    let nameless = Certificates {
        connects: nameless.into(),
        ..certificates
    };
    for certificates in [None, Some(nameless)] {
        let stranger = Address {
            certificates,
            ..known.clone()
        };
        assert!(put(&stranger).await.is_err(), "{stranger:?}");
    }
    Ok(())
}

#[test]
fn members_with_certificates_agree_and_answer_only_clients_that_have_one() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(only_with_a_certificate()).unwrap();
}
