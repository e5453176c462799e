//! Mistakes in settings, and the errors they cause.

use plasmavmc_identity::Authority;
use plasmavmc_types::InterfaceName;

use super::*;

struct ConfigFixture {
    directory: tempfile::TempDir,
}

impl ConfigFixture {
    fn new(file: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("server.toml"), file).unwrap();
        Self { directory }
    }

    fn load(&self, flags: &[&str]) -> Result<Config, ConfigError> {
        load(&[&["--dir", self.directory.path().to_str().unwrap()], flags].concat())
    }
}

fn load(flags: &[&str]) -> Result<Config, ConfigError> {
    Config::load([&["plasmavmc-server"], flags].concat())
}

fn invitation() -> String {
    let authority = Authority::generate().unwrap().fingerprint();
    format!("0a1b.secret.{authority}@10.0.0.1:50051,10.0.0.2:50051")
}

/// Loads a file with flags, and looks for each of these texts in the reported errors.
fn check(file: &str, flags: &[&str], expected: &[&str]) {
    let ConfigError::Settings(problems) = ConfigFixture::new(file).load(flags).unwrap_err() else {
        panic!("{file}: {flags:?}: a wrong command line");
    };
    let text = problems.join("\n");
    for part in expected {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
    assert_eq!(problems.len(), expected.len(), "{text}");
}

#[test]
fn the_help_begins_with_what_the_program_does() {
    let about = settings::command_line().get_about().map(ToString::to_string);
    assert!(about.unwrap_or_default().starts_with("Runs virtual machines"));
}

#[test]
fn one_directory_holds_everything_by_default() {
    let site = ConfigFixture::new("");
    let config = site.load(&[]).unwrap();
    let dir = site.directory.path();
    assert_eq!(config.server.listen.to_string(), "0.0.0.0:50051");
    assert_eq!((config.advertise, config.cluster_advertise), (None, None));
    assert_eq!(config.directories.tls, dir.join("tls"));
    assert_eq!(config.directories.chainfire, dir.join("chainfire"));
    assert_eq!(config.directories.vms, dir.join("run/vms"));
    assert_eq!(config.directories.guard, dir.join("guard"));
    assert_eq!(config.pools.len(), 1);
    assert_eq!(config.pools[0].path, dir.join("pools/default"));
    assert_eq!(config.startup_mode, StartupMode::Wait);
}

#[test]
fn the_ports_of_replicas_are_a_range() {
    let ports = |file: &str| ConfigFixture::new(file).load(&[]).unwrap().server.replica_ports;
    assert_eq!(ports(""), plasmavmc_types::REPLICA_PORTS);
    assert_eq!(ports("[server]\nreplica_ports = \"7000-7999\"\n"), 7000..=7999);
    for wrong in ["7000", "7000-7000", "7001-7000", "0-9", "7000-70000"] {
        check("", &["--replica-ports", wrong], &["a range of at least two ports"]);
    }
}

#[test]
fn an_installed_host_keeps_what_tells_its_boots_apart_when_it_is_booted() {
    let site = ConfigFixture::new("");
    let file = site.directory.path().join("server.toml");
    let check = |state: &str| {
        let directories = load(&["--config", file.to_str().unwrap()]).unwrap().directories;
        assert_eq!(directories.run, Path::new("/run/plasmavmc"));
        assert_eq!(directories.guard, Path::new("/run/plasmavmc/guard"));
        assert_eq!(directories.instance, Path::new(state).join("instance"));
    };
    check("/var/lib/plasmavmc");
    std::fs::write(&file, "[server]\ndir = \"/data\"\n").unwrap();
    check("/data");
}

#[test]
fn a_bridge_gets_the_card_that_is_named() {
    let command = |line: &[&str]| ConfigFixture::new("").load(line).unwrap().command;
    let named = command(&["setup-bridge", "enp3s0", "--dry-run"]);
    let is_named = |card: &Option<InterfaceName>| card.as_ref().is_some_and(|card| card.as_str() == "enp3s0");
    assert!(
        matches!(&named, Some(Command::SetupBridge { card, dry_run: true }) if is_named(card)),
        "{named:?}"
    );
    let usual = command(&["setup-bridge"]);
    assert!(
        matches!(
            usual,
            Some(Command::SetupBridge {
                card: None,
                dry_run: false
            })
        ),
        "{usual:?}"
    );
}

#[test]
fn a_witness_joins_and_never_founds() {
    let invitation = invitation();
    let join = ["--join", invitation.as_str()];
    let is_witness = |file: &str, flags: &[&str]| {
        let config = ConfigFixture::new(file).load(&[&join, flags].concat());
        config.unwrap().server.witness
    };
    assert!(!is_witness("", &[]));
    assert!(is_witness("", &["--witness"]));
    let file = "[server]\nwitness = true\n";
    assert!(is_witness(file, &[]));
    check(file, &["--init"], &["a witness cannot create a cluster"]);
    let both = load(&["--init", "--witness"]).unwrap_err();
    assert!(both.to_string().contains("cannot be used with"), "{both}");
}

#[test]
fn flags_count_more_than_the_file() {
    let site = ConfigFixture::new("[server]\nlisten = \"127.0.0.1:1000\"\nname = \"filed\"\n[vms]\naccel = \"tcg\"\n");
    let config = site.load(&["--listen", "127.0.0.1:2000", "--init"]).unwrap();
    assert_eq!(config.server.listen.to_string(), "127.0.0.1:2000");
    assert_eq!(config.advertise.unwrap().as_str(), "127.0.0.1:2000");
    assert_eq!(config.server.name.unwrap().as_str(), "filed");
    assert_eq!(config.vms.accel, plasmavmc_kvm::accel::AccelSetting::Tcg);
    assert_eq!(config.startup_mode, StartupMode::Init);
}

#[test]
fn pools_are_read() {
    let file =
        "[[pool]]\nname = \"a\"\npath = \"disks\"\n[[pool]]\nname = \"b\"\nkind = \"shared\"\npath = \"/mnt/b\"\n";
    let site = ConfigFixture::new(file);
    let config = site.load(&[]).unwrap();
    let kinds: Vec<_> = config.pools.iter().map(|pool| pool.kind).collect();
    assert_eq!(kinds[..2], [PoolKind::Dir, PoolKind::Shared]);
    assert_eq!(config.pools[0].path, site.directory.path().join("disks"));
}

#[test]
fn the_default_pool_is_there_unless_a_pool_of_that_name_says_where_it_lies() {
    let check = |name: &str, expected: &[(&str, &str)]| {
        let site = ConfigFixture::new(&format!("[[pool]]\nname = \"{name}\"\npath = \"disks\"\n"));
        let root = site.directory.path();
        let found = site.load(&[]).unwrap().pools;
        let found: Vec<_> = found
            .iter()
            .map(|pool| (pool.name.as_str(), pool.path.clone()))
            .collect();
        let expected: Vec<_> = expected.iter().map(|(name, path)| (*name, root.join(path))).collect();
        assert_eq!(found, expected);
    };
    check("nas", &[("nas", "disks"), ("default", "pools/default")]);
    check("default", &[("default", "disks")]);
}

#[test]
fn files_are_named_below_directories_that_the_settings_name() {
    let check = |file: &str, flags: &[&str], expected: &[&str]| {
        let site = ConfigFixture::new(file);
        let expected: Vec<_> = expected
            .iter()
            .map(|directory| site.directory.path().join(directory))
            .collect();
        assert_eq!(site.load(flags).unwrap().files.allow, expected);
    };
    check("", &[], &["/srv"]);
    check("[files]\nallow = [\"/images\", \"mine\"]\n", &[], &["/images", "mine"]);
    check("[files]\nallow = []\n", &[], &[]);
    check(
        "[files]\nallow = [\"/images\"]\n",
        &["--allow-files", "/a,/b"],
        &["/a", "/b"],
    );
}

#[test]
fn an_empty_path_is_no_directory() {
    check("", &["--allow-files", ""], &["--allow-files: a value is required"]);
    check(
        "[files]\nallow = [\"\", \"/srv\"]\n",
        &[],
        &["server.toml:2: allow: a value is required"],
    );
    assert_eq!(
        ConfigFixture::new("[server]\nname = \"\"\n")
            .load(&[])
            .unwrap()
            .server
            .name,
        None
    );
}

#[test]
fn every_mistake_is_told_with_its_line() {
    check(
        "[server]\nlisten = 7\nlissten = \"x\"\n\n[vms]\nreserve_memory_mb = -1\n[vmss]\n[[pool]]\nname = \"A\"\n",
        &[],
        &[
            "server.toml:2: listen: ",
            "server.toml:3: unknown setting lissten in [server]; expected one of dir, name, listen, cluster_listen",
            "server.toml:6: reserve_memory_mb: ",
            "server.toml:7: unknown section [vmss]; expected one of [server], [vms], [files], [log] or [[pool]]",
            "server.toml:9: name: invalid pool name",
            "server.toml:8: a pool needs a name and a path",
        ],
    );
    check("listen = ", &[], &["server.toml:1: ", "unknown section [listen]"]);
    check(
        "pool = 3",
        &[],
        &["server.toml:1: unknown section [pool]; expected one of"],
    );
    check(
        "[vms]\nvcpus_per_cpu = 0\naccel = [\"kvm\", \"tcg\"]",
        &[],
        &[
            "server.toml:2: vcpus_per_cpu: 0 is not in",
            "server.toml:3: accel: expected a single value",
        ],
    );
    check(
        "[log]\njson = 1\n[[pool]]\nname = \"a\"\npath = \"a\"\nkind = \"nfs\"\n",
        &["--accel", "xen"],
        &[
            "--accel: ",
            "server.toml:2: json: invalid value \"1\"; expected one of true, false",
            "server.toml:6: kind: invalid value \"nfs\"; expected one of dir, shared",
        ],
    );
}

#[test]
fn what_does_not_go_together_is_refused() {
    check("", &["--cluster-listen", "127.0.0.1:0"], &["port 0 is not allowed"]);
    check("", &["--listen", "nonsense"], &["has no port"]);
    check(
        "",
        &["--advertise", "0.0.0.0:1"],
        &["--advertise: 0.0.0.0:1 is a wildcard address"],
    );
    check("", &["--accel", "xen"], &["--accel: invalid accel = \"xen\""]);
    check("", &["--name", "Ä"], &["--name: invalid host name"]);
    check("", &["--log", "a=b=c"], &["--log: "]);
}

#[test]
fn a_file_that_was_named_must_be_there() {
    let error = load(&["--config", "/nowhere/x.toml"]).unwrap_err();
    assert!(error.to_string().contains("cannot read /nowhere/x.toml"), "{error}");
}

#[test]
fn joining_needs_a_whole_invitation() {
    let whole = invitation();
    let cut = whole.split_once('@').unwrap().0;
    for wrong in ["10.0.0.1:50051", cut] {
        check("", &["--join", wrong], &["--join: the invitation is incomplete"]);
    }
    let config = ConfigFixture::new("").load(&["--join", &whole]).unwrap();
    assert_eq!(config.startup_mode, StartupMode::Join(whole.parse().unwrap()));
}

#[test]
fn a_malformed_invitation_is_refused_without_its_secret() {
    let whole = invitation();
    let (key, _) = whole.split_once('@').unwrap();
    let (id, rest) = whole.split_once('.').unwrap();
    let doubled = format!("{key}@{key}");
    for words in [
        &["--join", doubled.as_str()][..],
        &["--join", id, rest],
        &["--join", key],
    ] {
        let refused = ConfigFixture::new("").load(words).unwrap_err().to_string();
        assert!(refused.contains("--join") && !refused.contains("secret"), "{refused}");
    }
}

#[test]
fn names_are_hosts_without_ports() {
    let config = ConfigFixture::new("[server]\nnames = [\"vms.example.com\"]\n")
        .load(&[])
        .unwrap();
    assert_eq!(config.server.names[0].as_str(), "vms.example.com");
    for wrong in ["vms.example.com:80", "http://vms", ""] {
        check(
            &format!("[server]\nnames = [\"{wrong}\"]\n"),
            &[],
            &["server.toml:2: names: "],
        );
    }
}

#[test]
fn a_value_of_the_file_is_as_good_as_a_flag() {
    let file = "[vms]\nreserve_memory_mb = 16_384\nqemu = \"qemu\"\nguard = \"bin/guard\"\n[files]\nallow = [\"/a,b\"]\n\
                [log]\njson = true\n";
    let site = ConfigFixture::new(file);
    let config = site.load(&[]).unwrap();
    assert_eq!(config.vms.reserve_memory_mb, 16_384);
    assert_eq!(config.vms.qemu.unwrap(), Path::new("qemu"));
    assert_eq!(config.vms.guard.unwrap(), site.directory.path().join("bin/guard"));
    assert_eq!(config.files.allow, [Path::new("/a,b")]);
    assert!(config.log.json);
}

#[test]
fn the_file_that_is_installed_can_be_uncommented() {
    let installed = include_str!("../../../packaging/server.toml");
    let is_setting = |line: &&str| !line.starts_with("# ");
    let lines: Vec<&str> = installed.lines().filter(is_setting).collect();
    // The installation creates the user that the file names.
    let file = lines.join("\n").replace('#', "").replace("\"plasmavmc\"", "\"root\"");
    let config = ConfigFixture::new(&file).load(&[]).unwrap();
    assert_eq!(config.pools.len(), 2);
}
