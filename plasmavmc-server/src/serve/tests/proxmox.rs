//! Who may use the Proxmox API. `cargo xtask prove clients` runs its real clients.

use serde_json::json;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn proxmox_clients_have_the_rights_of_their_user_and_create_nothing() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let new = r#"{"name": "web", "vmid": 100, "vcpus": 1, "memory_mb": 64, "powered_off": true}"#;
    port.rest("", "POST /vms", new).await;
    let viewer = port.add_user(json!({"name": "eve", "role": "viewer"})).await;
    let limited = json!({"name": "bob", "role": "operator", "only": {"key": "owner", "value": "bob"}});
    let limited = port.add_user(limited).await;
    let start = "POST /nodes/any/qemu/100/status/start";
    for (token, line, status, shows_vm) in [
        (viewer.as_str(), "GET /cluster/resources", "200 OK", true),
        (&viewer, "GET /nodes/any/qemu/100/config", "200 OK", true),
        (&viewer, start, "403 permission denied", false),
        (&viewer, "POST /nodes/h1/qemu", "501 this is PlasmaVMC", false),
        (&limited, "GET /cluster/resources", "200 OK", false),
        (&limited, start, "500 VM 100 does not exist", false),
        ("eve.wrong", "GET /version", "401 ", false),
    ] {
        let headers = format!("host: localhost\r\nauthorization: PVEAPIToken=any@pve!any={token}\r\n");
        let answer = port.ask(&line.replacen(' ', " /api2/json", 1), &headers).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{line}: {answer}");
        assert_eq!(answer.contains("\"web\""), shows_vm, "{line}: {answer}");
    }
    for (line, cookie) in [
        ("GET /api2/json/version", "other=1"),
        ("POST /api2/json/nodes", "PVEAuthCookie=PVE:AA"),
    ] {
        let answer = port
            .ask(line, &format!("host: localhost\r\ncookie: {cookie}\r\n"))
            .await;
        assert!(answer.starts_with("HTTP/1.1 401 "), "{answer}");
    }
    port.ends().await;
}

/// Asks for a ticket, and returns the whole answer.
async fn log_in(port: &ClientPortFixture, password: &str, otp: &str) -> String {
    let body = json!({"username": "eve@pve", "password": password, "otp": otp}).to_string();
    let rest = format!("host: localhost\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    port.ask("POST /api2/json/access/ticket", &rest).await
}

async fn set_password(port: &ClientPortFixture, password: &str) {
    let body = json!({"password": password}).to_string();
    assert_eq!(port.rest("", "PUT /users/eve/password", &body).await.0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_codes_lock_a_password_until_it_is_replaced() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    port.add_user(json!({"name": "eve", "role": "viewer"})).await;
    set_password(&port, "open-sesame").await;
    let member = plasmavmc_api::current_member(&port.enrolment.membership()).unwrap();
    let enabled = member.backend.change(|view| {
        let (name, stored) = view.users.first_key_value().unwrap();
        let mut user = stored.value.clone();
        user.totp = Some(plasmavmc_store::Totp::new("no code matches".to_owned(), 0));
        let write = plasmavmc_store::Transaction::new();
        let write = write.expect(plasmavmc_store::Key::User(name.clone()), stored.revision);
        Ok(Some(write.put(plasmavmc_store::Entry::User(name.clone(), user))))
    });
    enabled.await.unwrap();
    drop(member);
    for expected in ["401"; 5].into_iter().chain(["403 too many incorrect codes"]) {
        let answer = log_in(&port, "open-sesame", "123456").await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {expected}")), "{answer}");
    }
    set_password(&port, "another-one").await;
    let answer = log_in(&port, "another-one", "123456").await;
    assert!(answer.starts_with("HTTP/1.1 401 the code is incorrect"), "{answer}");
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_opens_only_the_proxmox_api_and_is_replaced_by_the_next() {
    use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};

    let port = ClientPortFixture::of_a_new_cluster().await;
    port.add_user(json!({"name": "eve", "role": "viewer"})).await;
    set_password(&port, "open-sesame").await;
    let ticket_for = async |password: &str| {
        let answer = log_in(&port, password, "").await;
        let ticket = answer.split('"').find(|word| word.starts_with("PVE:"));
        ticket.unwrap_or_else(|| panic!("{answer}")).to_owned()
    };
    let is_answered = async |path: &str, header: String| {
        let headers = format!("host: localhost\r\n{header}\r\n");
        port.ask(&format!("GET {path}"), &headers)
            .await
            .starts_with("HTTP/1.1 200")
    };
    let first = ticket_for("open-sesame").await;
    let next = ticket_for(&first).await;
    for (ticket, is_valid) in [(&first, false), (&next, true)] {
        let cookie = format!("cookie: PVEAuthCookie={ticket}");
        assert_eq!(is_answered("/api2/json/version", cookie).await, is_valid);
    }
    let login = String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(&next[4..]).unwrap()).unwrap();
    for path in ["/api/v1/vms", "/metrics"] {
        assert!(!is_answered(path, format!("authorization: {login}")).await, "{path}");
    }
    port.ends().await;
}
