//! Whoever has no login, and whatever a guest sends, costs a server little memory and locks nobody out.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use plasmavmc_identity::pinned_client_config;
use plasmavmc_proto::api::Role;
use plasmavmc_proto::api::vm::State;
use plasmavmc_tests::failover::{create_leased_on, ha_vm_request};
use plasmavmc_tests::lab::cluster::access::{RemoteUser, invite_user};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, micro_request};
use plasmavmc_tests::snapshots::run_script;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncWriteExt, sink};
use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::cluster::failover::on_hosts;
use crate::cluster::{BOOT, SOON};

const LASTS: Duration = Duration::from_secs(60);
const MAX_GROWTH_KB: u64 = 30 << 10;
/// The last byte of the attacker's addresses.
const SOURCES: std::ops::Range<u8> = 100..108;
const CONNECTIONS: usize = 6000;

/// Watches the first host during an attack, which begins when `attack` is called.
async fn withstands<F: Future<Output = Result<()>>>(
    cluster: &NamespaceCluster,
    attack: impl FnOnce() -> F,
) -> Result<()> {
    let client = cluster.client(0)?;
    let leased = create_leased_on(cluster, 0, ha_vm_request("bystander")).await?;
    let invitation = invite_user(&client, "alice", Role::Viewer, None).await?;
    let before_kb = cluster.server_memory_kb(0)?;
    let begun = Instant::now();
    let asks = async {
        let mut slowest = [Duration::ZERO; 2];
        while begun.elapsed() < LASTS {
            let asked = Instant::now();
            run_script(cluster, 0, "plasmavmc vm list").await?;
            slowest[0] = slowest[0].max(asked.elapsed());
            // A new connection each time.
            let asked = Instant::now();
            tokio::time::timeout(
                SOON,
                RemoteUser::with_server(&cluster.api_address(0), &invitation)?.who_am_i(),
            )
            .await??;
            slowest[1] = slowest[1].max(asked.elapsed());
        }
        Ok(slowest)
    };
    let measures = async {
        let (mut most_kb, mut every) = (before_kb, tokio::time::interval(Duration::from_millis(200)));
        while begun.elapsed() < LASTS {
            every.tick().await;
            most_kb = most_kb.max(cluster.server_memory_kb(0)?);
        }
        Ok(most_kb - before_kb)
    };
    let ((), [root, user], grown_kb) = tokio::try_join!(attack(), asks, measures)?;
    println!("the server grew by {grown_kb} KiB; root waited for {root:.1?} at most, and a user for {user:.1?}");
    ensure!(grown_kb <= MAX_GROWTH_KB, "the server grew by {grown_kb} KiB");
    let after = client.get_vm(&leased.id).await?;
    ensure!(after.state() == State::Running && after.pid == leased.pid, "{after:?}");
    let events = run_script(cluster, 0, "plasmavmc events --vm bystander").await?;
    ensure!(!events.contains("frozen"), "{events}");
    Ok(())
}

fn frame(kind: u8, flags: u8, stream: u32, data: &[u8]) -> Vec<u8> {
    let length = (data.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), data].concat()
}

/// What becomes of a request after its first bytes.
#[derive(Clone, Copy, PartialEq)]
enum Rest {
    Withheld,
    /// Withheld, but said to be short: then the server waits for it even if it refuses the call.
    Announced,
    Cancelled,
}

/// As many calls as a connection takes, each with the beginning of a large message.
fn calls(path: &str, message_bytes: usize, rest: Rest) -> Vec<u8> {
    let field = |name: &str, value: &str| {
        [
            &[0, name.len() as u8],
            name.as_bytes(),
            &[value.len() as u8],
            value.as_bytes(),
        ]
        .concat()
    };
    let head = [
        vec![0x83, 0x87],
        field(":path", path),
        field(":authority", "localhost"),
        field("content-type", "application/grpc"),
        match rest {
            Rest::Announced => field("content-length", &(message_bytes + 1).to_string()),
            Rest::Withheld | Rest::Cancelled => Vec::new(),
        },
    ]
    .concat();
    let mut message = vec![0, 0, 0x3f, 0, 0];
    message.resize(message_bytes, 1);
    let mut sent = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, &[]),
        frame(4, 1, 0, &[]),
    ]
    .concat();
    for stream in (1..600).step_by(2) {
        sent.extend(frame(1, 4, stream, &head));
        sent.extend(frame(0, 0, stream, &message));
        if rest == Rest::Cancelled {
            sent.extend(frame(3, 0, stream, &[0, 0, 0, 8]));
        }
    }
    sent
}

/// What an attacker sends, and whether it does so in TLS.
fn attacks() -> Vec<(bool, Vec<u8>)> {
    let padded = |start: &[u8], bytes| [start, &vec![b'a'; bytes]].concat();
    vec![
        (false, Vec::new()),
        // A ClientHello that never ends.
        (false, padded(&[22, 3, 1, 0x40, 0, 1, 0, 0xff, 0xff], 16_000)),
        (false, padded(b"GET / HTTP/1.1\r\nX: ", 300_000)),
        (
            false,
            b"POST /api/v1/vms HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n".to_vec(),
        ),
        (false, calls("/grpc.health.v1.Health/Check", 5, Rest::Withheld)),
        (true, calls("/plasmavmc.VmService/ListVms", 5, Rest::Announced)),
        (true, calls("/grpc.health.v1.Health/Watch", 5, Rest::Withheld)),
        (true, calls("/grpc.health.v1.Health/Check", 5, Rest::Cancelled)),
        (true, calls("/plasmavmc.UserService/LogIn", 900, Rest::Withheld)),
        (true, calls("/plasmavmc.ClusterService/Admit", 16_000, Rest::Withheld)),
        (true, calls("/chainfire.Raft/Append", 16_000, Rest::Withheld)),
    ]
}

/// Keeps all connections open, and replaces those that the server closes. Returns how many it has made.
async fn flood(ports: [SocketAddr; 2], tls: TlsConnector) -> u64 {
    let (attacks, made) = (Arc::new(attacks()), Arc::new(AtomicU64::new(0)));
    for number in 0..CONNECTIONS {
        let (attacks, made, tls) = (Arc::clone(&attacks), Arc::clone(&made), tls.clone());
        let source = Ipv4Addr::new(10, 77, 0, SOURCES.start + (number / 2 % SOURCES.len()) as u8);
        tokio::spawn(async move {
            let (is_secure, sent) = &attacks[number % attacks.len()];
            let mut every = tokio::time::interval(Duration::from_secs(1));
            every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                every.tick().await;
                let once = async {
                    let socket = TcpSocket::new_v4()?;
                    socket.bind((source, 0).into())?;
                    let mut stream = socket.connect(ports[number % 2]).await?;
                    made.fetch_add(1, Ordering::Relaxed);
                    if !is_secure {
                        stream.write_all(sent).await?;
                        return tokio::io::copy(&mut stream, &mut sink()).await;
                    }
                    let mut stream = tls.connect(ServerName::from(ports[0].ip()), stream).await?;
                    stream.write_all(sent).await?;
                    tokio::io::copy(&mut stream, &mut sink()).await
                };
                // Being closed is what it expects.
                let _ = once.await;
            }
        });
    }
    tokio::time::sleep(LASTS).await;
    made.load(Ordering::Relaxed)
}

/// Replaces the guest agent by one that answers with ever larger nested JSON, and floods the other channels.
const HOSTILE_GUEST: &str = r#"
cat >agent <<'END'
#!/bin/sh
one=$(printf '{"":%.0s' $(seq 100))0$(printf '}%.0s' $(seq 100)),
for kb in 60 1000 4000 20000; do
    { printf '{"return":['; yes "$one" | head -n $((kb * 2)) | tr -d '\n'; echo '0]}'; } >/tmp/answer.$kb
done
cat /tmp/answer.1000 /dev/urandom >/dev/ttyS0 &
while :; do cat /tmp/answer.* >/dev/virtio-ports/org.plasmavmc.agent.0 || sleep 1; done &
exec 3<>/dev/virtio-ports/org.qemu.guest_agent.0
while :; do for answer in /tmp/answer.*; do
    read -r line <&3
    while case $line in
        *guest-sync*) id=${line#*\"id\":}; printf '\377{"return":%s}\n' "${id%%\}*}" >&3 ;;
        *guest-ping*) echo '{"return":{}}' >&3 ;;
        *) false ;;
    esac; do read -r line <&3; done
    echo "hostile answer" >/dev/ttyS0
    dd if=$answer bs=1M >&3 2>/dev/null
done; done
END
chmod +x agent
plasmavmc guest cp agent hostile:/tmp/agent
guest hostile 'mv /tmp/agent $(which qemu-ga); (sleep 1; killall plasmavmc-agent qemu-ga) >/dev/null 2>&1 &'
end=$((SECONDS + 60)) refused=0
while ((SECONDS < end)); do
    plasmavmc guest info hostile >/dev/null 2>&1 || true
    guest hostile true >/dev/null 2>&1 || refused=$((refused + 1))
done
((refused > 0))
"#;

mod slow {
    use super::*;

    #[test]
    fn a_stranger_floods_both_ports_for_a_minute() {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        )
        .unwrap();
        on_hosts(3, |cluster, _| async move {
            for last in SOURCES {
                let address = format!("10.77.0.{last}/24");
                cluster
                    .run_program(2, Path::new("ip"), &["address", "add", &address, "dev", "eth0"], SOON)
                    .await?;
            }
            let authority = invite_user(&cluster.client(0)?, "bob", Role::Viewer, None)
                .await?
                .authority;
            let tls = TlsConnector::from(pinned_client_config(authority)?);
            let ports = [cluster.api_address(0).parse()?, cluster.member_address(0).parse()?];
            let attacker = Arc::clone(&cluster);
            let floods = move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                let made = attacker.lab()[2].run_in_netns(|| runtime.block_on(flood(ports, tls)))?;
                println!("the stranger made {made} connections");
                ensure!(made > CONNECTIONS as u64, "only {made} connections were made");
                Ok(())
            };
            withstands(&cluster, async || tokio::task::spawn_blocking(floods).await?).await
        });
    }

    #[test]
    fn a_guest_floods_all_its_channels_for_a_minute() {
        on_hosts(3, |cluster, _| async move {
            let mut hostile = micro_request("hostile", "")?;
            hostile.memory_mb = 256;
            hostile.set_ha(plasmavmc_proto::api::HaPolicy::Auto);
            let hostile = create_leased_on(&cluster, 0, hostile).await?;
            let answers = |vm: &plasmavmc_proto::api::Vm| vm.agent == "responding";
            cluster
                .client(0)?
                .until_vm(&hostile.id, "the agent to answer", BOOT, answers)
                .await?;
            withstands(&cluster, async || {
                run_script(&cluster, 0, HOSTILE_GUEST).await.map(drop)
            })
            .await
        });
    }
}
