use proptest::prelude::*;
use uuid::Uuid;

use super::*;

#[test]
fn keys_are_what_people_find_in_the_store() {
    let id = "00000000-0000-0000-0000-00000000002a";
    let uuid = Uuid::from_u128(0x2a);
    let (vm, host) = (VmId::from_uuid(uuid), HostId::from_uuid(uuid));
    let decided = DecisionId {
        at_ms: 1_700_000_000_000,
        salt: 0xff,
    };
    let table = [
        (Key::CONFIG, "/cluster/config".to_owned()),
        (Key::HostRecord(host), format!("/hosts/{id}/record")),
        (Key::Session(host), format!("/hosts/{id}/session")),
        (Key::Heartbeat(host), format!("/hosts/{id}/heartbeat")),
        (Key::VmRecord(vm), format!("/vms/{id}/record")),
        (Key::Placement(vm), format!("/vms/{id}/placement")),
        (Key::Status(vm), format!("/vms/{id}/status")),
        (Key::Replicas(vm), format!("/vms/{id}/replicas")),
        (Key::Migration(vm), format!("/vms/{id}/migration")),
        (Key::Name(VmName::new("web-1").unwrap()), "/names/web-1".to_owned()),
        (Key::Number(VmNumber::new(101).unwrap()), "/vmids/101".to_owned()),
        (Key::Network(ShortName::new("lan").unwrap()), "/networks/lan".to_owned()),
        (
            Key::Address("lan/10.90.1.10".parse().unwrap()),
            "/addresses/lan/10.90.1.10".to_owned(),
        ),
        (
            Key::ExposedPort(NonZeroU16::new(8080).unwrap()),
            "/exposed-ports/8080".to_owned(),
        ),
        (
            Key::Image(ImageName::new("debian-12").unwrap()),
            "/images/debian-12".to_owned(),
        ),
        (
            Key::DroppedImage(ImageDigest::new([0xa7; 32])),
            format!("/dropped-images/{}", "a7".repeat(32)),
        ),
        (Key::PoolStamps(HostId::from_uuid(uuid)), format!("/pool-stamps/{id}")),
        (Key::KeptDisks(vm), format!("/kept-disks/{id}")),
        (Key::Request(RequestId::new("r.1").unwrap()), "/requests/r.1".to_owned()),
        (
            Key::Operation(OperationId::from_uuid(uuid)),
            format!("/operations/{id}"),
        ),
        (
            Key::Decision(decided),
            "/decisions/00000001700000000000-00ff".to_owned(),
        ),
        (Key::Token(TokenId::new("t").unwrap()), "/tokens/t".to_owned()),
        (Key::User(UserName::new("alice").unwrap()), "/users/alice".to_owned()),
        (Key::Audit(decided), "/audit/00000001700000000000-00ff".to_owned()),
        (
            Key::Environment(ShortName::new("shop").unwrap()),
            "/environments/shop".to_owned(),
        ),
    ];
    for (key, text) in table {
        assert_eq!(key.to_string(), text);
        assert_eq!(Key::parse(text.as_bytes()), Some(key));
    }
}

#[test]
fn what_is_written_in_another_form_is_no_key() {
    let table = [
        "",
        "/",
        "cluster/config",
        "/cluster/configs",
        "/cluster/config/",
        "/vms/0000000000000000000000000000002a/record",
        "/vms/{00000000-0000-0000-0000-00000000002a}/record",
        "/vms/ABCDEF00-0000-0000-0000-00000000002A/record",
        "/vms/abcdef00-0000-0000-0000-00000000002a/records",
        "/vms/abcdef00-0000-0000-0000-00000000002a",
        "/vms/abcdef00-0000-0000-0000-00000000002a/record/x",
        "/vms//record",
        "/vms/record",
        "/names/Web",
        "/names/web/x",
        "/vmids/0101",
        "/vmids/+101",
        "/vmids/0",
        "/vmids/9999999999",
        "/addresses/lan",
        "/addresses/lan/10.90.1.010",
        "/addresses/lan/10.90.1.10/24",
        "/exposed-ports/0",
        "/exposed-ports/08080",
        "/exposed-ports/65536",
        "/images/../config",
        "/dropped-images/A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7A7",
        "/requests/",
        "/users/Alice",
        "/requests/a b",
        "/decisions/1-0000",
        "/decisions/00000001700000000000-00FF",
        "/decisions/99999999999999999999-00ff",
        "/pools/Default",
    ];
    for text in table {
        assert_eq!(Key::parse(text.as_bytes()), None, "{text}");
    }
    assert_eq!(Key::parse(b"/names/\xff"), None);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn whatever_parses_is_written_back_the_same(
        text in "/(vms|hosts|names|vmids|images|operations|decisions)/[0-9a-fA-F+-]{1,36}(/record)?",
    ) {
        if let Some(key) = Key::parse(text.as_bytes()) {
            prop_assert_eq!(key.to_string(), text);
        }
    }

    #[test]
    fn no_bytes_make_it_panic(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
        let _ = Key::parse(&bytes);
    }

    #[test]
    fn decisions_sort_as_they_were_made(a in any::<u64>(), b in any::<u64>(), salt in any::<u16>()) {
        let text = |at_ms| Key::Decision(DecisionId { at_ms, salt }).to_string();
        prop_assert_eq!(a.cmp(&b), text(a).cmp(&text(b)));
    }
}
