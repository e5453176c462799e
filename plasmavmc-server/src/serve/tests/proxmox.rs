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
