//! The client port with real connections, and a store of one member behind it.

use chainfire::proto::kv_client::KvClient;
use chainfire::proto::{DeleteRequest, Op, PutRequest, RangeRequest, TxnRequest, op};
use plasmavmc_proto::api::ListVmsRequest;
use plasmavmc_proto::api::vm_service_client::VmServiceClient;
use plasmavmc_types::local_socket_name;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::*;

mod access;
mod audit;
mod callers;
mod proxmox;
mod reference;
mod rest;

struct ClientPortFixture {
    address: String,
    /// The router as `Debug` shows it. It has no other way to list its routes.
    router_text: String,
    enrolment: Arc<Enrolment>,
    stop: CancellationToken,
    _directory: tempfile::TempDir,
}

impl ClientPortFixture {
    async fn of_a_new_cluster() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let unused = plasmavmc_store::loopback::unused_address().unwrap();
        let (dir, unused) = (directory.path().to_str().unwrap(), unused.to_string());
        let line = [
            "plasmavmc-server",
            "--dir",
            dir,
            "--cluster-listen",
            &unused,
            "--name",
            "h1",
        ];
        let config = Config::load(line).unwrap();
        let (allowed_hosts, stop) = (AllowedHosts::from_config(&config), CancellationToken::new());
        let starter = MemberStarter {
            identity: load_identity(&config).unwrap(),
            config,
            kvm: None,
            raft: tokio::runtime::Handle::current(),
            control: tokio::runtime::Handle::current(),
            leases: tokio::runtime::Handle::current(),
            vm_loop: Default::default(),
            store_metrics: Arc::default(),
            host_addresses: Default::default(),
            stop_streams: stop.clone(),
        };
        let enrolment = Arc::new(Enrolment::new(starter, "127.0.0.1:50051".parse().unwrap()));
        enrolment.bootstrap().await.unwrap();
        let port = ClientPort {
            cluster: ClusterService::new(Arc::clone(&enrolment)),
            membership: enrolment.membership(),
            allowed_hosts,
            has_proxmox_api: true,
            manual: PathBuf::new(),
            store_metrics: Arc::default(),
            stop: stop.clone(),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (accepts, router) = (enrolment.client_accept_mode(), port.router().unwrap());
        let router_text = format!("{router:?}");
        tokio::spawn(
            serve_clients(listener, None, None, accepts, Default::default(), router, stop.clone())
                .await
                .unwrap(),
        );
        Self {
            address,
            router_text,
            enrolment,
            stop,
            _directory: directory,
        }
    }

    async fn ends(self) {
        self.stop.cancel();
        self.enrolment.stop().await;
    }

    /// Sends a request with HTTP/1 and these headers, through the Unix socket.
    async fn ask(&self, request: &str, headers: &str) -> String {
        let socket = local_socket_name(self.address.parse().unwrap());
        Self::exchange(UnixStream::connect(socket).await.unwrap(), request, headers).await
    }

    async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str, headers: &str) -> String {
        // In one piece: the server may answer the head and close, and a later write would fail.
        let whole = format!("{request} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n\0\0\0\0\0");
        stream.write_all(whole.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        // If the server has not read the body, a reset follows its answer.
        let read = stream.read_to_end(&mut answer).await;
        assert!(!answer.is_empty(), "{read:?}");
        String::from_utf8_lossy(&answer).into_owned()
    }

    async fn list_vms_as(&self, name: &str) -> Result<(), Status> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).unwrap();
        let endpoint = endpoint.origin(format!("http://{name}:50051").parse().unwrap());
        let mut vms = VmServiceClient::new(endpoint.connect().await.unwrap());
        vms.list_vms(ListVmsRequest::default()).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_is_read_on_the_client_port_and_never_written() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let mut store = KvClient::connect(format!("http://{}", port.address)).await.unwrap();
    let all = RangeRequest {
        prefix: "/".into(),
        ..RangeRequest::default()
    };
    let before = store.range(all.clone()).await.unwrap().into_inner().kvs.len();
    assert!(before >= 2);
    let delete_all = op::Op::Delete(DeleteRequest {
        key: "/".into(),
        prefix: true,
    });
    let txn = TxnRequest {
        success: vec![Op { op: Some(delete_all) }],
        ..TxnRequest::default()
    };
    assert!(store.txn(txn).await.is_err());
    let put = PutRequest {
        key: "/cluster/config".into(),
        value: "".into(),
    };
    assert!(store.put(put).await.is_err());
    assert!(store.range(all).await.unwrap().into_inner().kvs.len() >= before);
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_web_page_that_lets_its_name_lead_here_is_refused() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    for name in ["127.0.0.1", "[::1]", "localhost", "pve1", "pve1.lan"] {
        port.list_vms_as(name).await.unwrap();
    }
    let refused = port.list_vms_as("evil.example").await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("`names` under [server]"), "{refused}");

    let list = "POST /plasmavmc.VmService/ListVms";
    let web = |more: &str| format!("content-type: application/grpc-web+proto\r\ncontent-length: 5\r\n{more}\r\n");
    let own = port
        .ask(list, &web("host: localhost:50051\r\norigin: http://localhost:50051"))
        .await;
    assert!(own.contains("grpc-status:0"), "{own}");
    let strange = port.ask(list, &web("host: evil.example:50051")).await;
    assert!(strange.contains("grpc-status: 9"), "{strange}");
    let foreign = port
        .ask(list, &web("host: localhost:50051\r\norigin: http://evil.example"))
        .await;
    assert!(foreign.contains("grpc-status: 7"), "{foreign}");
    let metrics = port.ask("GET /metrics", "host: evil.example\r\n").await;
    assert!(metrics.starts_with("HTTP/1.1 421 "), "{metrics}");
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_proxy_nor_a_browser_passes_for_root() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let proxied = port
        .ask("GET /metrics", "host: localhost\r\nx-forwarded-for: 10.0.0.9\r\n")
        .await;
    assert!(proxied.starts_with("HTTP/1.1 401 "), "{proxied}");
    let call = "POST /plasmavmc.UserService/WhoAmI";
    let socket = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==";
    for (request, headers, refusal) in [
        (call, "content-type: application/grpc-web+proto", "grpc-status: 16"),
        (call, "content-type: application/grpc", "grpc-status: 16"),
        ("GET /metrics", "accept: */*", "HTTP/1.1 401 "),
        ("GET /consoles/serial/web", socket, "HTTP/1.1 4"),
    ] {
        let headers = format!("host: evil.local\r\ncontent-length: 5\r\n{headers}\r\n");
        let answer =
            ClientPortFixture::exchange(TcpStream::connect(&port.address).await.unwrap(), request, &headers).await;
        assert!(answer.contains(refusal), "{request}: {answer}");
    }
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invented_methods_are_one_line_of_the_metrics() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let grpc = "host: localhost\r\ncontent-type: application/grpc\r\ncontent-length: 5\r\n";
    for number in 0..3 {
        let answer = port
            .ask(&format!("POST /plasmavmc.VmService/Invented{number}"), grpc)
            .await;
        assert!(answer.contains("grpc-status: 12"), "{answer}");
    }
    let metrics = port.ask("GET /metrics", "host: localhost\r\n").await;
    assert!(!metrics.contains("Invented"), "{metrics}");
    assert!(
        metrics.contains("method=\"unknown\",code=\"UNIMPLEMENTED\"} 3"),
        "{metrics}"
    );
    port.ends().await;
}
