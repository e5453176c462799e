//! The REST API, through a real port.

use plasmavmc_identity::Invitation;
use plasmavmc_json::rest::{ROUTES, Route};
use plasmavmc_proto::convert::code::code_name;
use serde_json::{Value, json};

use super::*;

/// An HTTP status, and the first line of the body.
pub(super) type Answer = (u16, Value);

impl ClientPortFixture {
    /// Sends `VERB PATH`. Without a token, it calls as root.
    pub(super) async fn rest(&self, token: &str, line: &str, body: &str) -> Answer {
        let line = line.replacen(' ', " /api/v1", 1);
        let (head, body) = self.open(token, &line, "application/json", body.as_bytes()).await;
        let first = body.lines().next().unwrap_or_default();
        (
            head[9..12].parse().unwrap(),
            serde_json::from_str(first).unwrap_or_default(),
        )
    }

    /// The head of the response, and its body unless that is a stream.
    async fn open(&self, token: &str, line: &str, kind: &str, body: &[u8]) -> (String, String) {
        let login = match token {
            "" => String::new(),
            token => format!("authorization: Bearer {token}\r\n"),
        };
        let head = format!(
            "{line} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{login}content-type: {kind}\r\n\
             content-length: {}\r\n\r\n",
            body.len()
        );
        let socket = local_socket_name(self.address.parse().unwrap());
        let mut stream = UnixStream::connect(socket).await.unwrap();
        stream.write_all(&[head.as_bytes(), body].concat()).await.unwrap();
        let mut answer = Vec::new();
        while stream.read_buf(&mut answer).await.is_ok_and(|bytes| bytes > 0) {
            if String::from_utf8_lossy(&answer).contains("transfer-encoding: chunked") {
                break;
            }
        }
        let answer = String::from_utf8_lossy(&answer);
        let (head, body) = answer.split_once("\r\n\r\n").expect(line);
        (head.to_owned(), body.to_owned())
    }

    /// Returns the token of a new user.
    pub(super) async fn add_user(&self, user: Value) -> String {
        let (_, created) = self.rest("", "POST /users", &user.to_string()).await;
        let invitation: Invitation = created["invitation"].as_str().unwrap().parse().unwrap();
        format!("{}.{}", invitation.id, invitation.secret.reveal())
    }
}

pub(super) fn refusal((status, body): &Answer) -> (u16, &str, &str) {
    let error = &body["error"];
    let [reason, field] = [&error["reason"], &error["fields"][0]["field"]].map(|it| it.as_str().unwrap_or_default());
    (*status, reason, field)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_is_created_changed_and_deleted_and_bad_input_changes_nothing() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let token = &port.add_user(json!({"name": "alice", "role": "operator"})).await;
    let new = r#"{"name": "web", "vcpus": 1, "memory_mb": "1G", "powered_off": true}"#;
    let (status, vm) = port.rest(token, "POST /vms", new).await;
    assert_eq!((status, &vm["spec"]["memory_mb"]), (200, &json!(1024)), "{vm}");
    let wait = format!("GET /operations/{}/wait", vm["operation"].as_str().unwrap());
    assert_eq!(port.rest(token, &wait, "").await.1["state"], "done");
    let (_, changed) = port.rest(token, "PATCH /vms/web?generation=1", r#"{"vcpus": 2}"#).await;
    assert_eq!(
        (&changed["spec"]["vcpus"], &changed["spec"]["memory_mb"]),
        (&json!(2), &json!(1024))
    );
    for (vcpus, has_changes) in [(2, false), (3, true)] {
        let (_, preview) = port
            .rest(token, "POST /vms/web/preview", &json!({"vcpus": vcpus}).to_string())
            .await;
        assert_eq!(
            (&preview["spec"]["vcpus"], &preview["has_changes"]),
            (&json!(vcpus), &json!(has_changes))
        );
    }

    for (token, line, body, expected) in [
        (token.as_str(), "PATCH /vms/web", "{", (400, "INVALID_ARGUMENT", "body")),
        (
            token,
            "PATCH /vms/web",
            r#"{"vcpus": 3, "ram": 1}"#,
            (400, "INVALID_ARGUMENT", "ram"),
        ),
        (
            token,
            "PATCH /vms/web",
            r#"{"vcpus": 0}"#,
            (400, "INVALID_ARGUMENT", "vcpus"),
        ),
        (
            token,
            "PATCH /vms/web?generation=1",
            r#"{"vcpus": 3}"#,
            (409, "STALE_GENERATION", ""),
        ),
        (token, "POST /vms", new, (409, "NAME_TAKEN", "")),
        (token, "GET /vms/db", "", (404, "VM_NOT_FOUND", "")),
        (token, "GET /machines", "", (404, "NO_SUCH_METHOD", "")),
        (token, "PUT /vms/web", "", (405, "NO_SUCH_METHOD", "")),
        (token, "POST /users", "{", (403, "ROLE_TOO_LOW", "")),
        ("alice.wrong", "PATCH /vms/web", "{", (401, "LOGIN_REFUSED", "")),
    ] {
        assert_eq!(refusal(&port.rest(token, line, body).await), expected, "{line} {body}");
    }
    assert_eq!(
        port.rest(token, "GET /vms", "").await.1["vms"][0]["spec"],
        changed["spec"]
    );
    assert_eq!(port.rest(token, "DELETE /vms/web?wait", "").await.1["state"], "done");
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_without_a_location_gets_one_and_keeps_it() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let new =
        r#"{"name": "web", "vcpus": 1, "memory_mb": 64, "disks": [{"name": "a", "size_mb": 8}], "powered_off": true}"#;
    let change = r#"{"name": "www", "disks": [{"name": "a", "size_mb": 9}, {"name": "b", "size_mb": 8}]}"#;
    port.rest("", "POST /vms", new).await;
    let (_, vm) = port.rest("", "PATCH /vms/web", change).await;
    for (index, volume) in ["web-a", "www-b"].into_iter().enumerate() {
        let expected = json!({"volume": {"pool": "default", "volume": volume}});
        assert_eq!(vm["spec"]["disks"][index]["location"], expected, "{vm}");
    }
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_browser_or_a_proxy_does_not_pass_for_root() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let like_grpc = "host: localhost\r\nte: trailers\r\ncontent-type: application/grpc\r\n";
    let tcp = TcpStream::connect(&port.address).await.unwrap();
    let direct = ClientPortFixture::exchange(tcp, "GET /api/v1/whoami", like_grpc).await;
    let proxied = port
        .ask("GET /api/v1/whoami", "host: localhost\r\nx-real-ip: 10.0.0.9\r\n")
        .await;
    for answer in [direct, proxied] {
        assert!(answer.starts_with("HTTP/1.1 401 "), "{answer}");
    }
    port.ends().await;
}

/// The codes of the same request by REST and by gRPC-web. Each has a cluster of its own, because calls have effects.
async fn verdicts(ports: &[ClientPortFixture; 2], route: &Route, tokens: &[String; 2]) -> [String; 2] {
    let path = route.path_fields().fold(route.rule.path.to_owned(), |path, field| {
        path.replace(&format!("{{{field}}}"), "nothing")
    });
    let json: &[u8] = match route.rule.body {
        "" | "*" | "data" => b"",
        "oidc" => br#"{"issuer": "-"}"#,
        // Its name is in the path.
        "plan" => br#"{"target": "-"}"#,
        _ => br#"{"name": "-"}"#,
    };
    let line = format!("{} {path}", route.rule.verb);
    let (_, body) = ports[0].open(&tokens[0], &line, "application/json", json).await;
    let by_rest: Value = serde_json::from_str(&body).unwrap_or_default();

    let request = plasmavmc_json::rest::HttpRequest {
        path: &path,
        json,
        ..Default::default()
    };
    let message = prost::Message::encode_to_vec(&route.read_request(&request).unwrap());
    let frame = [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()], message.as_slice()].concat();
    let line = format!("POST {}", route.grpc_path());
    let (head, _) = ports[1]
        .open(&tokens[1], &line, "application/grpc-web+proto", &frame)
        .await;
    let code = head.lines().find_map(|line| line.strip_prefix("grpc-status: "));
    let by_grpc = code_name(code.map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes())));
    [by_rest["error"]["code"].as_str().unwrap_or("OK"), by_grpc].map(str::to_owned)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_by_every_role_gets_the_same_verdict_by_rest_as_by_grpc() {
    let ports = [
        ClientPortFixture::of_a_new_cluster().await,
        ClientPortFixture::of_a_new_cluster().await,
    ];
    let mut users = vec![["nobody"; 2].map(str::to_owned)];
    for (name, role, only) in [
        ("viewer", "viewer", Value::Null),
        ("operator", "operator", Value::Null),
        ("limited", "operator", json!({"key": "owner", "value": "limited"})),
        ("admin", "admin", Value::Null),
    ] {
        let user = json!({"name": name, "role": role, "only": only});
        users.push([ports[0].add_user(user.clone()).await, ports[1].add_user(user).await]);
    }
    let mut seen = std::collections::BTreeSet::new();
    for tokens in &users {
        for route in ROUTES.iter() {
            let [by_rest, by_grpc] = verdicts(&ports, route, tokens).await;
            assert_eq!(by_rest, by_grpc, "{} by {}", route.rule.method, tokens[0]);
            seen.insert(by_rest);
        }
    }
    for code in [
        "OK",
        "UNAUTHENTICATED",
        "PERMISSION_DENIED",
        "NOT_FOUND",
        "INVALID_ARGUMENT",
    ] {
        assert!(seen.contains(code), "{seen:?}");
    }
    for port in ports {
        port.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_has_its_own_role_and_end_and_cannot_become_its_user() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let alice = &port.add_user(json!({"name": "alice", "role": "admin"})).await;
    let create = async |token: Value| {
        let (_, created) = port.rest(alice, "POST /users/alice/tokens", &token.to_string()).await;
        created["secret"].as_str().unwrap().to_owned()
    };
    let reader = &create(json!({"token": "reader", "role": "viewer"})).await;
    let brief = &create(json!({"token": "brief", "valid_s": 1})).await;
    assert_eq!(port.rest(reader, "GET /whoami", "").await.1["role"], "viewer");
    for (line, body, reason) in [
        ("DELETE /vms/web", "", "ROLE_TOO_LOW"),
        ("POST /login-links", "", "NOT_ALLOWED"),
        (
            "PUT /users/alice/password",
            r#"{"password": "12345678"}"#,
            "NOT_ALLOWED",
        ),
        ("PUT /users/alice/totp", "", "NOT_ALLOWED"),
        ("POST /users/alice/tokens", r#"{"token": "more"}"#, "NOT_ALLOWED"),
        ("DELETE /users/alice/tokens/brief", "", "NOT_ALLOWED"),
        ("GET /users/bob/tokens", "", "NEEDS_ADMIN"),
    ] {
        assert_eq!(
            refusal(&port.rest(reader, line, body).await),
            (403, reason, ""),
            "{line}"
        );
    }

    // Each stream ends with its token.
    let watch = async |token: &str| {
        let login = format!("host: localhost\r\nauthorization: Bearer {token}\r\n");
        port.ask("GET /api/v1/watch/vms", &login).await
    };
    let (of_reader, ()) = tokio::join!(watch(reader), async {
        assert!(watch(brief).await.contains("LOGIN_EXPIRED"));
        assert_eq!(port.rest(alice, "DELETE /users/alice/tokens/reader", "").await.0, 200);
    });
    assert!(
        of_reader.starts_with("HTTP/1.1 200") && of_reader.contains("LOGIN_REFUSED"),
        "{of_reader}"
    );
    assert_eq!(
        refusal(&port.rest(brief, "GET /vms", "").await),
        (401, "LOGIN_EXPIRED", "")
    );
    assert_eq!(
        refusal(&port.rest(reader, "GET /vms", "").await),
        (401, "LOGIN_REFUSED", "")
    );
    assert_eq!(
        port.rest(alice, "GET /users/alice/tokens", "").await.1["tokens"][0]["name"],
        "brief"
    );
    port.ends().await;
}
