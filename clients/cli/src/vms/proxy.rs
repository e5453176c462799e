//! `plasmavmc vm proxy`: standard input and output as a TCP connection to a guest, through any server. `plasmavmc vm
//! ssh` runs on it, and `plasmavmc vm screen` uses the same call.
//!
//! It ends when the guest closes the connection. The end of the input closes only the direction to the guest.

use std::pin::pin;
use std::time::{Duration, Instant};

use plasmavmc_proto::api::connect_request::Target;
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::vm_service_client::VmServiceClient;
use plasmavmc_proto::api::{ConnectRequest, ConnectResponse};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::inspect::fetch_vm;
use crate::args::ProxyArgs;
use crate::client::Client;
use crate::context::Context;
use crate::failure::{ExitKind, Failure};
use crate::show::private_addresses;

const CHUNK_BYTES: usize = 64 * 1024;
/// Capacity of the send queue.
const MAX_QUEUED_CHUNKS: usize = 4;
/// How long a guest may take until its services answer. The first boot takes minutes, and installs packages.
pub const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// Short, because the server itself retries for several seconds before it responds.
const NOTICE_DELAY: Duration = Duration::from_secs(1);
/// The guest agent may respond before sshd listens.
const SERVICE_START_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// An open connection.
pub struct GuestTunnel {
    to_guest: mpsc::Sender<ConnectRequest>,
    from_guest: Streaming<ConnectResponse>,
}

pub async fn run(context: &Context, args: ProxyArgs) -> Result<(), Failure> {
    let connection = connect(context, &args).await?;
    relay(connection, tokio::io::stdin(), tokio::io::stdout()).await
}

/// Connects to the guest, and prints a notice if that takes long.
async fn connect(context: &Context, args: &ProxyArgs) -> Result<GuestTunnel, Failure> {
    let mut connecting = pin!(connect_with_retry(context, args));
    tokio::select! {
        connected = connecting.as_mut() => connected,
        () = print_wait_notice(context, args) => connecting.await,
    }
}

async fn print_wait_notice(context: &Context, args: &ProxyArgs) {
    sleep(NOTICE_DELAY).await;
    if let Some(limit) = boot_timeout(context, &args.vm).await {
        let limit = humantime::format_duration(limit);
        context.print_note(&format!(
            "{} is not responding on port {} yet; waiting for up to {limit}",
            args.vm, args.port
        ));
    }
}

/// While the guest may still be booting, a refusal is not final.
async fn connect_with_retry(context: &Context, args: &ProxyArgs) -> Result<GuestTunnel, Failure> {
    let started = Instant::now();
    let mut booting = None;
    loop {
        let failure = match open_tunnel(&context.client, &args.vm, Target::Port(args.port.into())).await {
            Ok(connection) => return Ok(connection),
            Err(failure) => failure,
        };
        let is_transient = is_transient(&failure);
        booting = boot_timeout(context, &args.vm)
            .await
            .map(|limit| (limit, Instant::now()))
            .or(booting);
        let Some((limit, _)) = booting.filter(|(_, seen_at)| is_transient && seen_at.elapsed() < SERVICE_START_TIMEOUT)
        else {
            return Err(failure);
        };
        if started.elapsed() >= limit {
            let limit = humantime::format_duration(limit);
            return Err(failure.map_message(|_| {
                format!(
                    "the guest has not responded for {limit}, but may still be booting: \
                     'plasmavmc vm console {}' shows its progress",
                    args.vm
                )
            }));
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Connects to a port on which a program that is being started is about to listen.
pub async fn open_tunnel_when_listening(client: &Client, vm: &str, port: u16) -> Result<GuestTunnel, Failure> {
    let deadline = Instant::now() + BOOT_TIMEOUT;
    loop {
        match open_tunnel(client, vm, Target::Port(port.into())).await {
            Err(failure) if is_transient(&failure) && Instant::now() < deadline => sleep(RETRY_DELAY).await,
            ended => return ended,
        }
    }
}

fn is_transient(failure: &Failure) -> bool {
    matches!(failure.exit_kind(), ExitKind::Refused | ExitKind::TimedOut)
}

/// Returns once the guest accepts connections at this port.
pub async fn wait_for_port(client: &Client, vm: &str, port: u16) {
    while open_tunnel(client, vm, Target::Port(port.into())).await.is_err() {
        sleep(RETRY_DELAY).await;
    }
}

pub async fn open_tunnel(client: &Client, vm: &str, target: Target) -> Result<GuestTunnel, Failure> {
    let attempt = |channel, _| async move {
        let (to_guest, input) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let first = ConnectRequest {
            id: vm.to_owned(),
            target: Some(target),
            data: Vec::new(),
            source: 0,
        };
        let sent = to_guest.try_send(first);
        sent.map_err(|_| Status::internal("the connection queue is closed"))?;
        let mut client = VmServiceClient::new(channel);
        let from_guest = client.connect(ReceiverStream::new(input)).await?.into_inner();
        Ok(GuestTunnel { to_guest, from_guest })
    };
    let what = match target {
        Target::Port(port) | Target::UdpPort(port) => format!("port {port}"),
        Target::Screen(_) => "the screen".to_owned(),
    };
    client
        .try_servers(&format!("connect to {what} of {vm}"), None, attempt)
        .await
}

/// How long to wait for the services of the guest. `None` if it has booted, or is not on.
async fn boot_timeout(context: &Context, vm: &str) -> Option<Duration> {
    let vm = fetch_vm(context, "get the VM", vm).await.ok()?;
    let is_on = matches!(vm.state(), State::Pending | State::Starting | State::Running);
    let may_be_booting = is_on && vm.agent != "responding" && private_addresses(&vm).next().is_some();
    may_be_booting.then(|| context.timeout.unwrap_or(BOOT_TIMEOUT))
}

/// Copies bytes both ways until the guest closes the connection.
pub async fn relay(
    connection: GuestTunnel,
    input: impl AsyncRead + Unpin,
    output: impl AsyncWrite + Unpin,
) -> Result<(), Failure> {
    tokio::select! {
        ended = relay_from_guest(connection.from_guest, output) => ended,
        failure = relay_to_guest(input, connection.to_guest) => Err(failure),
    }
}

async fn relay_from_guest(
    mut from_guest: Streaming<ConnectResponse>,
    mut output: impl AsyncWrite + Unpin,
) -> Result<(), Failure> {
    let broke_off = |status: Status| Failure::stream_broken("the connection to the guest", status.message());
    let not_written = |error| Failure::io("write to standard output", error);
    while let Some(ConnectResponse { data }) = from_guest.message().await.map_err(broke_off)? {
        output.write_all(&data).await.map_err(not_written)?;
        output.flush().await.map_err(not_written)?;
    }
    Ok(())
}

/// Returns only if the input fails.
async fn relay_to_guest(mut input: impl AsyncRead + Unpin, to_guest: mpsc::Sender<ConnectRequest>) -> Failure {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let count = match input.read(&mut buffer).await {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) => return Failure::io("read standard input", error),
        };
        let next = ConnectRequest {
            data: buffer[..count].to_vec(),
            ..ConnectRequest::default()
        };
        // If the server takes no more, the guest has closed the connection, or the responses say what is wrong.
        if to_guest.send(next).await.is_err() {
            break;
        }
    }
    drop(to_guest);
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use clap::Parser;
    use futures::{StreamExt, stream};
    use plasmavmc_proto::api::Vm;
    use prost::Message;

    use super::*;
    use crate::args::Cli;
    use crate::client::parse_server;
    use crate::fake::{FakeServer, single_response};
    use crate::show::Printer;

    #[tokio::test]
    async fn a_guest_that_answers_after_the_end_of_the_input_is_heard() {
        let fake = FakeServer::with_stream_handler(|mut requests| {
            let answer = async move {
                let mut data = b"got ".to_vec();
                while let Some(request) = requests.message().await? {
                    let request = ConnectRequest::decode(request.as_slice()).unwrap();
                    data.extend([request.id.into_bytes(), request.data].concat());
                }
                Ok::<_, Status>(ConnectResponse { data }.encode_to_vec())
            };
            Ok(stream::once(answer).boxed())
        })
        .await;
        let client = Client::new(vec![parse_server(&fake.address).unwrap()], Duration::from_secs(10));
        let connection = open_tunnel(&client, "web", Target::Port(22)).await.unwrap();
        let mut output = Vec::new();
        relay(connection, b" hello".as_slice(), &mut output).await.unwrap();
        assert_eq!(output, b"got web hello");
    }

    fn context(server: &str, options: &[&str]) -> Context {
        let line = ["plasmavmc", "--server", server, "vm", "list"];
        let global = Cli::try_parse_from(line.iter().chain(options)).unwrap().global;
        Context::new(&global, Printer::new(&global)).unwrap()
    }

    fn ssh() -> ProxyArgs {
        ProxyArgs {
            vm: "web".to_owned(),
            port: 22,
        }
    }

    /// Connects to a guest that refuses the first connection, and returns how often that was tried.
    async fn tries(agent: &'static str) -> usize {
        let tried = AtomicUsize::new(0);
        let fake = FakeServer::with_responses(move |call, _| match call {
            "Connect" if tried.fetch_add(1, Ordering::Relaxed) == 0 => {
                Err(Status::failed_precondition("nothing answers at port 22"))
            }
            "Connect" => Ok(Vec::new()),
            _ => single_response(&Vm {
                agent: agent.to_owned(),
                ..running()
            }),
        })
        .await;
        let connected = connect(&context(&fake.address, &[]), &ssh()).await.is_ok();
        let tries = fake.calls().iter().filter(|call| *call == "Connect").count();
        assert_eq!(connected, tries == 2);
        tries
    }

    fn running() -> Vm {
        let nic = plasmavmc_proto::api::Nic {
            address: "10.90.1.10".to_owned(),
            ..Default::default()
        };
        let spec = plasmavmc_proto::api::VmSpec {
            nics: vec![nic],
            ..Default::default()
        };
        Vm {
            state: State::Running.into(),
            spec: Some(spec),
            ..Vm::default()
        }
    }

    #[tokio::test]
    async fn a_refusal_is_final_only_once_the_guest_has_booted() {
        assert_eq!((tries("not_responding").await, tries("responding").await), (2, 1));
    }

    #[tokio::test]
    async fn whoever_has_waited_in_vain_is_told_how_to_look_at_the_guest() {
        let fake = FakeServer::with_responses(|call, _| match call {
            "Connect" => Err(Status::failed_precondition("nothing answers at port 22")),
            _ => single_response(&running()),
        })
        .await;
        let failure = connect(&context(&fake.address, &["--timeout", "1s"]), &ssh()).await;
        let text = failure.err().unwrap().to_string();
        assert!(
            text.contains("for 1s, but may still be booting: 'plasmavmc vm console web'"),
            "{text}"
        );
    }
}
