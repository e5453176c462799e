//! The client port with real connections, and a store of one member behind it.

use chainfire::client::{Client, ClientOptions};
use chainfire::kv::{Kv as _, Op, RangeQuery, Txn};
use plasmavmc_proto::api::ListVmsRequest;
use plasmavmc_proto::api::vm_service_client::VmServiceClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::*;

mod access;
mod audit;

struct Port {
    address: String,
    enrolment: Arc<Enrolment>,
    stop: CancellationToken,
    _directory: tempfile::TempDir,
}

impl Port {
    async fn of_a_new_cluster() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let unused = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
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
        let (names, stop) = (Names::of(&config), CancellationToken::new());
        let starter = Starter {
            identity: identity_of(&config).unwrap(),
            config,
            kvm: None,
            raft: tokio::runtime::Handle::current(),
            store_metrics: Arc::default(),
            streams: stop.clone(),
        };
        let enrolment = Arc::new(Enrolment::new(starter, "127.0.0.1:50051".parse().unwrap()));
        enrolment.found().await.unwrap();
        let port = ClientPort {
            cluster: ClusterService::new(Arc::clone(&enrolment)),
            membership: enrolment.membership(),
            names,
            store_metrics: Arc::default(),
            stop: stop.clone(),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (accepts, router) = (enrolment.accepts(), port.router().unwrap());
        tokio::spawn(serve_connections(listener, accepts, router, 100, stop.clone()));
        Self {
            address,
            enrolment,
            stop,
            _directory: directory,
        }
    }

    async fn ends(self) {
        self.stop.cancel();
        self.enrolment.stop().await;
    }

    /// Sends a request as a browser does: HTTP/1, with these headers.
    async fn ask(&self, request: &str, headers: &str) -> String {
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        let head = format!("{request} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(&[0; 5]).await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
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
    let port = Port::of_a_new_cluster().await;
    let options = ClientOptions {
        timeout: Duration::from_millis(500),
        ..ClientOptions::default()
    };
    let store = Client::new([&port.address], options).unwrap();
    let before = store.range(RangeQuery::prefix("/")).await.unwrap().kvs.len();
    assert!(before >= 2);
    let delete_all = Txn::default().then(Op::DeletePrefix { prefix: "/".into() });
    assert!(store.txn(delete_all).await.is_err());
    assert!(store.put("/cluster/config".into(), "".into()).await.is_err());
    assert!(store.range(RangeQuery::prefix("/")).await.unwrap().kvs.len() >= before);
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_web_page_that_lets_its_name_lead_here_is_refused() {
    let port = Port::of_a_new_cluster().await;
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
async fn neither_a_proxy_nor_a_page_on_another_port_passes_for_root() {
    let port = Port::of_a_new_cluster().await;
    let proxied = port
        .ask("GET /metrics", "host: localhost\r\nx-forwarded-for: 10.0.0.9\r\n")
        .await;
    assert!(proxied.starts_with("HTTP/1.1 401 "), "{proxied}");
    for (origin, opens) in [
        ("localhost:50051", true),
        ("localhost:8080", false),
        ("127.0.0.1:8080", false),
    ] {
        let mut stream = TcpStream::connect(&port.address).await.unwrap();
        let request = format!(
            "GET /consoles/serial/web HTTP/1.1\r\nhost: localhost:50051\r\norigin: http://{origin}\r\nconnection: upgrade\r\n\
             upgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).await.unwrap();
        assert_eq!(answer.ends_with(b"101"), opens, "{origin}");
    }
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invented_methods_are_one_line_of_the_metrics() {
    let port = Port::of_a_new_cluster().await;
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
