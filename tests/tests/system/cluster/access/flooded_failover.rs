//! A stranger holds connections to every port of every host, and the leader loses its power.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_identity::{Authority, pinned_client_config};
use plasmavmc_proto::api::{CreateVmRequest, ExposedPort};
use plasmavmc_tests::failover::{create_leased_on, ha_vm_request, leader, with_watched_cluster};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, bare_vm_request, private_nic, until};
use plasmavmc_tests::lab::hosts::Program;
use plasmavmc_tests::snapshots::run_script;
use tokio::io::{AsyncWriteExt, copy, sink};
use tokio::net::TcpSocket;
use tokio::task::JoinSet;
use tokio_rustls::rustls::ClientConnection;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::cluster::SOON;

const HOSTS: usize = 3;
/// The last byte of the stranger's addresses.
const SOURCES: std::ops::Range<u8> = 100..180;
const FORWARDED_PORT: u16 = 8080;
/// Fewer than the stranger has connections to a host.
const DESCRIPTORS: usize = 1024;
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(2);

/// What the stranger sends before he falls silent: nothing, the start of a handshake, or its whole first message.
fn openings() -> Result<[Vec<u8>; 3]> {
    let tls = pinned_client_config(Authority::generate()?.fingerprint())?;
    let mut hello = Vec::new();
    ClientConnection::new(tls, ServerName::from(Ipv4Addr::UNSPECIFIED))?.write_tls(&mut hello)?;
    Ok([Vec::new(), hello[..6].to_vec(), hello])
}

/// Every TCP port that the network can reach, once the forwarded one is open.
async fn listening_ports(cluster: &NamespaceCluster) -> Result<Vec<SocketAddr>> {
    let mut all = Vec::new();
    for host in 0..HOSTS {
        let address = cluster.lab()[host].address();
        let script = format!(
            "soon says :{FORWARDED_PORT} ss -Hltn; soon says :612 ss -Hltn
            ss -Hltn | grep -oP ' (0.0.0.0|{address}):\\K[0-9]+'"
        );
        let ports = run_script(cluster, host, &script).await?;
        ensure!(ports.lines().count() >= 5, "{ports}");
        for port in ports.lines() {
            all.push(SocketAddr::new(address, port.parse()?));
        }
    }
    Ok(all)
}

/// Keeps one connection open, and replaces it whenever it is closed.
async fn hold(source: Ipv4Addr, port: SocketAddr, opening: Vec<u8>, made: Arc<AtomicUsize>) {
    let mut every = tokio::time::interval(RECONNECT_INTERVAL);
    every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        every.tick().await;
        let once = async {
            let socket = TcpSocket::new_v4()?;
            socket.bind((source, 0).into())?;
            let mut stream = socket.connect(port).await?;
            made.fetch_add(1, Ordering::Relaxed);
            stream.write_all(&opening).await?;
            copy(&mut stream, &mut sink()).await
        };
        // Being closed is what he expects.
        let _ = once.await;
    }
}

/// Floods the ports from the network of the current thread, until `stop` ends.
fn flood(ports: &[SocketAddr], made: &Arc<AtomicUsize>, stop: impl Future) -> Result<()> {
    let openings = openings()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut connections = JoinSet::new();
        for source in SOURCES.map(|last| Ipv4Addr::new(10, 77, 0, last)) {
            for port in ports {
                for opening in &openings {
                    connections.spawn(hold(source, *port, opening.clone(), Arc::clone(made)));
                }
            }
        }
        stop.await;
    });
    Ok(())
}

/// Restarts a server with few descriptors. It has no connections then, and has not seen any other host yet.
async fn restart_with_few_descriptors(cluster: &NamespaceCluster, host: usize) -> Result<()> {
    cluster.server(host).context("a server")?.kill();
    cluster.start_server(host, &[])?;
    let pid = cluster.server(host).context("a server")?.pid();
    let mut limit = tokio::process::Command::new("prlimit");
    limit.args([format!("--pid={pid}"), format!("--nofile={DESCRIPTORS}")]);
    ensure!(limit.status().await?.success());
    // The list of volumes opens a new connection to each host.
    let script = "all_answer() { local said; said=$(plasmavmc volume list 2>&1) && [[ $said != *incomplete* ]] || ! echo \"$said\" >&2; }
        SOON_S=40; soon all_answer";
    run_script(cluster, host, script).await.map(drop)
}

fn runs_vm(cluster: &NamespaceCluster, host: usize, id: &str) -> bool {
    let names_it =
        |pid: u32| std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains(id));
    cluster.qemus(host).into_iter().any(names_it)
}

/// Cuts the power of the leader, which runs this VM. Returns how long the VM ran nowhere.
async fn fail_over(cluster: &NamespaceCluster, leads: usize, vm: &str) -> Result<Duration> {
    let followers: Vec<usize> = (0..HOSTS).filter(|host| *host != leads).collect();
    for host in &followers {
        restart_with_few_descriptors(cluster, *host).await?;
    }
    // If neither has heard the leader since its restart, they take its loss for a cold start, and wait three minutes.
    cluster.until_heartbeats(followers[0], leads).await?;
    ensure!(runs_vm(cluster, leads, vm), "the VM has left its host too early");
    let still_leads = format!(
        "says '^leader:? +{}' plasmavmc cluster status",
        cluster.host_name(leads)
    );
    run_script(cluster, followers[0], &still_leads).await?;
    // So the election needs new connections, as it does after some quiet minutes.
    let other = cluster.lab()[followers[1]].address();
    run_script(cluster, followers[0], &format!("ss -HKt dst {other}")).await?;
    let cut = Instant::now();
    cluster.lab()[leads].power_cut()?;
    let failover = async {
        let runs = async || {
            let found = followers.iter().find(|host| runs_vm(cluster, **host, vm));
            found.copied().ok_or("it runs nowhere")
        };
        until("the VM to run elsewhere", SOON, runs).await?;
        Ok(cut.elapsed())
    };
    let commands = async {
        for host in &followers {
            run_script(cluster, *host, "says 'root on' plasmavmc whoami --timeout 10s").await?;
        }
        anyhow::Ok(())
    };
    let (took, ()) = tokio::try_join!(failover, commands)?;
    for host in &followers {
        run_script(cluster, *host, "says wanderer plasmavmc vm list --timeout 10s").await?;
    }
    Ok(took)
}

/// Creates a VM on the leader. Returns that host, and the id of the VM.
async fn vm_on_leader(cluster: &NamespaceCluster) -> Result<(usize, String)> {
    let leads = leader(cluster, 0).await?;
    let vm = create_leased_on(cluster, leads, ha_vm_request("wanderer")).await?;
    Ok((leads, vm.id))
}

/// Creates a VM with a forwarded port, on a host that keeps its power.
async fn forward_a_port(cluster: &NamespaceCluster, host: usize) -> Result<()> {
    let mut request = CreateVmRequest {
        nics: vec![private_nic("private", "10.90.1.20")],
        exposed_ports: vec![ExposedPort {
            port: FORWARDED_PORT.into(),
            guest_port: 80,
            udp: false,
        }],
        ..bare_vm_request("door")
    };
    request.affinity.get_or_insert_default().hosts = vec![cluster.host_name(host)];
    cluster.client(host)?.create_running(request).await.map(drop)
}

async fn fail_over_under_flood(cluster: &NamespaceCluster, leads: usize, vm: &str) -> Result<Duration> {
    let stranger = cluster.lab().add_appliance()?;
    let addresses = SOURCES.map(|last| format!("ip address add 10.77.0.{last}/24 dev eth0\n"));
    let script = String::from_iter(addresses);
    let added = stranger.spawn(&Program::new("sh").args(["-ec", &script]))?;
    ensure!(added.wait(SOON).is_some_and(|status| status.success()));
    let ports = listening_ports(cluster).await?;
    let wanted = ports.len() * SOURCES.len() * openings()?.len();
    let made = Arc::new(AtomicUsize::new(0));
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let counter = Arc::clone(&made);
    let flooding = tokio::task::spawn_blocking(move || stranger.run_in_netns(|| flood(&ports, &counter, stopped))?);
    let connected = async || match made.load(Ordering::Relaxed) {
        count if count < wanted => Err(format!("{count} of {wanted}")),
        _ => Ok(()),
    };
    let took = match until("the stranger to connect", SOON, connected).await {
        Ok(()) => fail_over(cluster, leads, vm).await,
        Err(error) => Err(error),
    };
    drop(stop);
    flooding.await??;
    println!("the stranger made {made:?} connections, and wanted {wanted} at a time");
    took
}

/// Measures one failover in a new cluster.
fn failover_time(is_flooded: bool) -> Duration {
    let cluster = NamespaceCluster::build(HOSTS).map(|it| it.with_env("PLASMAVMC_PROXMOX_LISTEN", "0.0.0.0:8006"));
    let mut took = Duration::MAX;
    let result = &mut took;
    with_watched_cluster(cluster, &[], |cluster, _| async move {
        let (leads, vm) = vm_on_leader(&cluster).await?;
        forward_a_port(&cluster, (leads + 1) % HOSTS).await?;
        *result = if is_flooded {
            fail_over_under_flood(&cluster, leads, &vm).await?
        } else {
            fail_over(&cluster, leads, &vm).await?
        };
        Ok(())
    });
    took
}

mod slow {
    use super::*;

    #[test]
    fn a_stranger_on_every_port_delays_a_failover_by_two_seconds_at_most() {
        chainfire::fd_limit::raise_limit();
        let flooded = failover_time(true);
        let quiet = failover_time(false);
        println!("the failover took {quiet:.1?} without the stranger, and {flooded:.1?} with him");
        assert!(flooded <= quiet + MAX_DELAY);
    }
}
