use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use plasmavmc_types::{CloudInit, PasswordHash, SshKey, UserName, VmName};
use proptest::prelude::*;
use serde_json::json;

use super::{Seed, SeedNic, documents, iso, smbios_serial};

const SECTOR: usize = 2048;
const PRIMARY: u8 = 1;
const JOLIET: u8 = 2;

fn little_endian(bytes: &[u8]) -> usize {
    u32::from_le_bytes(bytes[..4].try_into().unwrap()) as usize
}

fn big_endian(bytes: &[u8]) -> usize {
    u32::from_be_bytes(bytes[..4].try_into().unwrap()) as usize
}

fn both_endian(bytes: &[u8]) -> usize {
    assert_eq!(little_endian(bytes), big_endian(&bytes[4..]));
    little_endian(bytes)
}

/// The bytes that a directory record refers to.
fn extent<'a>(image: &'a [u8], record: &[u8]) -> &'a [u8] {
    &image[both_endian(&record[2..]) * SECTOR..][..both_endian(&record[10..])]
}

fn text(tree: u8, bytes: &[u8]) -> String {
    let wide = bytes.as_chunks().0.iter().copied().map(u16::from_be_bytes);
    match tree {
        PRIMARY => String::from_utf8(bytes.to_vec()).unwrap(),
        _ => String::from_utf16(&wide.collect::<Vec<_>>()).unwrap(),
    }
}

/// Reads the label and the files of one tree.
fn read(image: &[u8], tree: u8) -> (String, Vec<(String, &[u8])>) {
    let mut descriptors = image[16 * SECTOR..]
        .as_chunks::<SECTOR>()
        .0
        .iter()
        .take_while(|sector| sector[0] != 255);
    let descriptor = descriptors.find(|sector| sector[0] == tree).unwrap();
    assert_eq!(&descriptor[1..7], b"CD001\x01");
    assert_eq!(both_endian(&descriptor[80..]) * SECTOR, image.len());
    let root = &descriptor[156..190];
    let path_tables = [little_endian(&descriptor[140..]), big_endian(&descriptor[148..])];
    let [little, big] = path_tables.map(|sector| &image[sector * SECTOR + 2..]);
    assert_eq!(little_endian(little), both_endian(&root[2..]));
    assert_eq!(big_endian(big), both_endian(&root[2..]));

    let mut directory = extent(image, root);
    let mut files = Vec::new();
    while directory[0] != 0 {
        let (record, rest) = directory.split_at(usize::from(directory[0]));
        let is_directory = record[25] & 2 != 0;
        if !is_directory {
            let name = &record[33..][..usize::from(record[32])];
            files.push((text(tree, name), extent(image, record)));
        }
        directory = rest;
    }
    (text(tree, &descriptor[40..72]).trim_end().to_owned(), files)
}

proptest! {
    #[test]
    fn files_of_any_size_read_back_from_both_trees(sizes in [0..5000_usize, 0..5000_usize, 0..5000_usize]) {
        let contents = sizes.map(|size| (0..size).map(|at| (at + size) as u8).collect::<Vec<_>>());
        let files = [
            ("a", contents[0].as_slice()),
            ("network-config", contents[1].as_slice()),
            ("z", contents[2].as_slice()),
        ];
        let image = iso::build_image("cidata", &files);
        for tree in [PRIMARY, JOLIET] {
            let (label, found) = read(&image, tree);
            prop_assert_eq!(label, "cidata");
            prop_assert_eq!(found, files.map(|(name, content)| (name.to_owned(), content)));
        }
    }
}

fn cloud_init(user: &str, user_data: &str) -> CloudInit {
    let mut cloud_init = CloudInit::new(UserName::new(user).unwrap());
    cloud_init.user_data = user_data.to_owned();
    cloud_init
}

fn seed<'a>(host_name: &'a VmName, cloud_init: &'a CloudInit) -> Seed<'a> {
    let gateway = Ipv4Addr::new(10, 90, 1, 1);
    Seed {
        instance_id: "vm-1",
        host_name,
        cloud_init,
        nics: vec![
            SeedNic {
                mac: "52:54:00:00:00:01".parse().unwrap(),
                address: Some((Ipv4Addr::new(10, 90, 1, 12), 24)),
                gateway: Some(gateway),
                name_servers: vec![gateway],
                search: Some("private.internal".to_owned()),
                mtu: Some(1450),
            },
            SeedNic {
                mac: "52:54:00:00:00:02".parse().unwrap(),
                address: None,
                gateway: None,
                name_servers: Vec::new(),
                search: None,
                mtu: None,
            },
        ],
    }
}

fn without_line_breaks(text: &str) -> String {
    text.lines().map(str::trim).collect()
}

#[test]
fn the_documents_of_a_small_example_are_these() {
    let host_name = VmName::new("web").unwrap();
    let mut cloud_init = cloud_init("me", "");
    cloud_init.ssh_keys = vec![SshKey::new("ssh-ed25519 AAAA me@home").unwrap()];
    cloud_init.password_hash = Some(PasswordHash::new("$6$salt$hash").unwrap());
    let seed = seed(&host_name, &cloud_init);

    let meta_data = r#"{"instance-id":"vm-1","local-hostname":"web","public-keys":["ssh-ed25519 AAAA me@home"]}"#;
    assert_eq!(documents::meta_data(&seed), meta_data);
    assert_eq!(smbios_serial(seed.instance_id), "ds=nocloud;i=vm-1;dsmode=net");

    let network_config = r#"{"ethernets":{
        "eth0":{"addresses":["10.90.1.12/24"],"match":{"macaddress":"52:54:00:00:00:01"},"mtu":1450,
            "nameservers":{"addresses":["10.90.1.1"],"search":["private.internal"]},
            "routes":[{"to":"0.0.0.0/0","via":"10.90.1.1"}],"set-name":"eth0"},
        "eth1":{"dhcp-identifier":"mac","dhcp4":true,"match":{"macaddress":"52:54:00:00:00:02"},"set-name":"eth1"}
        },"version":2}"#;
    assert_eq!(
        documents::network_config(&seed.nics),
        without_line_breaks(network_config)
    );

    let settings = r#"{"disable_root":true,"manage_resolv_conf":true,
        "resolv_conf":{"nameservers":["10.90.1.1"],"searchdomains":["private.internal"]},"ssh_pwauth":false,
        "updates":{"network":{"when":["boot-new-instance","boot"]}},
        "user":{"hashed_passwd":"$6$salt$hash","lock_passwd":false,"name":"me","sudo":"ALL=(ALL) NOPASSWD:ALL"}}"#;
    let vendor_data = [
        "Content-Type: multipart/mixed; boundary=part\nMIME-Version: 1.0\n",
        "\n--part\nContent-Type: text/cloud-config\n\n",
        &without_line_breaks(settings),
        "\n--part\nContent-Type: text/cloud-boothook\n\n",
        include_str!("machine-id.sh"),
        "\n--part\nContent-Type: text/cloud-boothook\n\n",
        include_str!("resolved.sh"),
        "\n--part\nContent-Type: text/x-shellscript\n\n",
        include_str!("guest-agent.sh"),
        "\n--part--\n",
    ];
    assert_eq!(documents::vendor_data(&seed), vendor_data.concat());
}

#[test]
fn the_image_holds_the_documents_and_is_the_same_on_every_host() {
    let host_name = VmName::new("web").unwrap();
    let table = [
        ("", "#cloud-config\n{}\n"),
        ("#!/bin/sh\necho ready\n", "#!/bin/sh\necho ready\n"),
    ];
    for (given, user_data) in table {
        let cloud_init = cloud_init("me", given);
        let seed = seed(&host_name, &cloud_init);
        let image = seed.iso_image();
        let files = [
            ("meta-data", documents::meta_data(&seed)),
            ("network-config", documents::network_config(&seed.nics)),
            ("user-data", user_data.to_owned()),
            ("vendor-data", documents::vendor_data(&seed)),
        ];
        let (label, found) = read(&image, JOLIET);
        assert_eq!(label, "cidata");
        assert_eq!(
            found,
            files.each_ref().map(|(name, text)| (name.to_string(), text.as_bytes()))
        );
        assert_eq!(image, seed.iso_image());
    }
}

#[test]
fn the_user_exists_unless_the_user_data_names_another_one() {
    let host_name = VmName::new("web").unwrap();
    let table = [
        ("", true),
        ("#!/bin/sh\nuser: bob\n", true),
        ("#cloud-config\nusers: [bob]\n", true),
        ("#cloud-config\nuser: {shell: /bin/zsh}\n", true),
        ("#cloud-config\nuser:\n  shell: /bin/zsh\n", true),
        ("#cloud-config\nuser: bob\n", false),
    ];
    for (user_data, exists) in table {
        let cloud_init = cloud_init("me", user_data);
        let settings = documents::cloud_config(&seed(&host_name, &cloud_init));
        assert_eq!(settings["user"]["name"] == "me", exists, "{user_data}");
    }
}

#[test]
fn root_logs_in_with_its_keys_if_it_is_the_user_and_has_no_password_unless_one_is_given() {
    let host_name = VmName::new("web").unwrap();
    let cloud_init = cloud_init("root", "");
    let settings = documents::cloud_config(&seed(&host_name, &cloud_init));
    assert_eq!(settings["disable_root"], false);
    let user = json!({ "hashed_passwd": "*", "name": "root", "sudo": "ALL=(ALL) NOPASSWD:ALL" });
    assert_eq!(settings["user"], user);
}

#[test]
fn a_shell_can_read_the_scripts() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/seed");
    for script in ["machine-id.sh", "resolved.sh", "guest-agent.sh"] {
        let status = Command::new("sh")
            .arg("-n")
            .arg(directory.join(script))
            .status()
            .unwrap();
        assert!(status.success(), "{script}");
    }
}
