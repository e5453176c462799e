//! DNS and DHCP for guests of private networks: one dnsmasq for each network, at the address of its gateway.
//!
//! dnsmasq daemonizes and keeps running while the server is down, as VMs do. A restarted server finds it by its pid
//! file and keeps it, unless its configuration has changed.
//!
//! Guests talk to it, so it has a sandbox. It opens its ports and writes its pid file as root. Before it reads a packet,
//! it becomes the user of its network, who has no capabilities and can write no file.
//!
//! Must never happen: a process that is not ours gets a signal; dnsmasq starts without a sandbox on a host that
//! has users of ours.

use std::fs::Permissions;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use plasmavmc_sandbox::{Access, ChildSetup, Policy, Sandbox, User};
use plasmavmc_types::PrivateNetwork;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, PidfdFlags, Resource, Signal, pidfd_open, pidfd_send_signal};
use rustix::thread::CapabilitySet;
use tokio::fs;

use crate::links::ObservedLinks;
use crate::program::DNSMASQ;
use crate::{DesiredNetworks, NetError, PrivateNet};

/// dnsmasq ends within milliseconds.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to look for processes that have started while the others were ended.
const STOP_ROUNDS: usize = 10;
/// The domain of a network is `NETWORK.internal`.
const DOMAIN: &str = "internal";
/// The only directory in which dnsmasq can write, while it is root.
const RUN_DIRECTORY: &str = "run";
/// Has the id of the process group of dnsmasq.
const GROUP_FILE: &str = "process-group";
/// The account that dnsmasq switches to. It gets a file in which this is the user of its network. Hosts have it too, for
/// a server that may not mount that file.
const ACCOUNT: &str = "nobody";
const RESOLVER_CONFIG: &str = "/etc/resolv.conf";
const LIMITS: [(Resource, u64); 4] = [
    (Resource::Data, 256 << 20),
    // Enough for the pid file, which the server reads.
    (Resource::Fsize, 64),
    // It closes each possible descriptor when it starts.
    (Resource::Nofile, 4096),
    // One for each TCP connection.
    (Resource::Nproc, 256),
];

/// Each network has a directory with the name of its bridge.
fn network_directory(state: &Path, network: &PrivateNetwork) -> PathBuf {
    state.join(network.bridge().as_str())
}

/// What dnsmasq reads when it starts. It broadcasts its offers, because it may not add guests to the ARP table.
///
/// In its sandbox it stays in `directory`, so its user need not be able to enter the directories above.
fn configuration(
    PrivateNet { name, network, .. }: &PrivateNet,
    mtu: u32,
    directory: &Path,
    is_confined: bool,
) -> String {
    let files = if is_confined { Path::new(".") } else { directory }.display();
    let (bridge, gateway, directory) = (network.bridge(), network.gateway(), directory.display());
    let name = network.domain_name(name);
    let (subnet, netmask) = (network.subnet.network(), network.subnet.netmask());
    // A guest that gets no router here uses that of its other networks. Without internet access, public names are
    // useless, and upstream DNS queries would break the isolation.
    let (router, upstream) = if network.internet {
        (format!(",{gateway}"), "")
    } else {
        (String::new(), "no-resolv\n")
    };
    format!(
        "\
interface={bridge}
bind-dynamic
except-interface=lo
no-hosts
{upstream}domain={name}.{DOMAIN}
local=/{name}.{DOMAIN}/
expand-hosts
addn-hosts={files}/names
dhcp-hostsfile={files}/guests
dhcp-range={subnet},static,{netmask},1h
dhcp-option=option:router{router}
dhcp-option=option:dns-server,{gateway}
dhcp-option=option:mtu,{mtu}
dhcp-authoritative
dhcp-broadcast
no-ping
leasefile-ro
pid-file={directory}/{RUN_DIRECTORY}/pid
"
    )
}

/// The file `names`: all VMs of the network, on any host.
fn hosts_file(network: &PrivateNet) -> String {
    let lines = network
        .names
        .iter()
        .map(|(address, name)| format!("{address} {name}\n"));
    lines.collect()
}

/// The file `guests`: the cards on this host, which get their addresses here.
fn dhcp_hosts_file(desired: &DesiredNetworks, network: &PrivateNetwork) -> String {
    let lines = desired.guests.iter().filter_map(|guest| match guest.address {
        Some((number, address)) if number == network.number => {
            Some(format!("{},{address},{}\n", guest.mac, guest.name))
        }
        _ => None,
    });
    lines.collect()
}

/// Makes dnsmasq serve a network. At the first call, an earlier server may have ended after it wrote a file and before it told
/// dnsmasq.
pub async fn serve_network(
    state: &Path,
    desired: &DesiredNetworks,
    network: &PrivateNet,
    mtu: u32,
    is_first: bool,
) -> Result<(), NetError> {
    let directory = network_directory(state, &network.network);
    fs::create_dir_all(directory.join(RUN_DIRECTORY))
        .await
        .map_err(NetError::file_io("create", &directory))?;
    set_mode(&directory, 0o755).await?;
    let user = User::for_network(network.network.number);
    let mut process = find_process(&directory).await;
    let path = directory.join("conf");
    let text = configuration(network, mtu, &directory, user.is_some());
    // The old process ends before the file changes. So the file always describes the process that runs.
    if process.is_none() || !file_has_content(&path, &text).await {
        stop(&directory, process.take(), user.as_ref()).await?;
        fs::write(&path, text)
            .await
            .map_err(NetError::file_io("write", &path))?;
    }
    let mut needs_reload = is_first;
    for (file, text) in [
        ("names", hosts_file(network)),
        ("guests", dhcp_hosts_file(desired, &network.network)),
    ] {
        let path = directory.join(file);
        if !file_has_content(&path, &text).await {
            fs::write(&path, text)
                .await
                .map_err(NetError::file_io("write", &path))?;
            needs_reload = true;
        }
        set_mode(&path, 0o644).await?;
    }
    match process {
        None => start(&directory, user).await?,
        Some(process) if needs_reload => {
            let sent = pidfd_send_signal(&process, Signal::HUP);
            sent.map_err(|errno| NetError::file_io("signal dnsmasq to reload", &directory)(errno.into()))?;
        }
        Some(_) => {}
    }
    Ok(())
}

/// The server's umask may keep the user of dnsmasq out.
async fn set_mode(path: &Path, mode: u32) -> Result<(), NetError> {
    let changed = fs::set_permissions(path, Permissions::from_mode(mode)).await;
    changed.map_err(NetError::file_io("set the permissions of", path))
}

async fn start(directory: &Path, user: Option<User>) -> Result<(), NetError> {
    let argument = conf_argument(directory);
    // `doctor` reports a host without users of ours. There, dnsmasq gives up the server's rights by itself.
    let Some(user) = user else {
        return DNSMASQ.run(&[&argument], "").await.map(drop);
    };
    let setup = confine(directory, &user).map_err(NetError::file_io("confine dnsmasq in", directory))?;
    // Without the name of a group, it keeps the one that it has.
    let account = format!("--user={ACCOUNT}");
    let arguments = [argument.as_str(), account.as_str(), "--group="];
    DNSMASQ.run_confined(setup, directory, &arguments).await.map(drop)
}

fn confine(directory: &Path, user: &User) -> io::Result<ChildSetup> {
    let writable = directory.join(RUN_DIRECTORY);
    // What an earlier dnsmasq has left there could keep this one from writing its pid file.
    std::fs::remove_dir_all(&writable)?;
    std::fs::DirBuilder::new().mode(0o755).create(&writable)?;
    std::os::unix::fs::chown(&writable, Some(0), Some(0))?;
    let accounts = directory.join("passwd");
    std::fs::write(
        &accounts,
        format!("{ACCOUNT}:x:{}:{}::/:/bin/false\n", user.uid, user.gid),
    )?;
    let mut policy = Policy {
        has_network: true,
        ..Policy::default()
    };
    policy
        .allow(directory, Access::ReadDirectory)
        .allow(writable, Access::WriteDirectory)
        .allow("/etc", Access::Read)
        .allow("/dev/log", Access::Sockets);
    // The file is replaced when the host's name servers change.
    if let Ok(config) = std::fs::canonicalize(RESOLVER_CONFIG) {
        policy.allow(config.with_file_name(""), Access::Read);
    }
    // It refuses to start without the first one, although it does not use it. The last one leads it to its
    // configuration and its pid file below the home directory of somebody else.
    let capabilities = CapabilitySet::NET_ADMIN | CapabilitySet::NET_BIND_SERVICE | CapabilitySet::DAC_READ_SEARCH;
    let group_file = std::fs::File::create(directory.join(GROUP_FILE))?;
    Ok(ChildSetup {
        limits: LIMITS.to_vec(),
        sandbox: Some(Sandbox::for_daemon(user, &policy, capabilities, &accounts, group_file)?),
        ..ChildSetup::default()
    })
}

/// Ends dnsmasq for all networks that this host does not need any more, and removes their files.
///
/// It also ends one whose bridge is gone or has lost its address: without capabilities, it cannot open its ports again.
pub async fn stop_unused(state: &Path, desired: &DesiredNetworks, links: &ObservedLinks) -> Result<(), NetError> {
    let mut entries = fs::read_dir(state).await.map_err(NetError::file_io("read", state))?;
    while let Some(entry) = entries.next_entry().await.map_err(NetError::file_io("read", state))? {
        let directory = entry.path();
        let is_desired = desired
            .private_networks
            .iter()
            .filter(|other| links.has_gateway(&other.network))
            .any(|other| network_directory(state, &other.network) == directory);
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some(number) = name.strip_prefix("pn").filter(|_| !is_desired) else {
            continue;
        };
        let user = number.parse().ok().and_then(User::for_network);
        stop(&directory, find_process(&directory).await, user.as_ref()).await?;
        fs::remove_dir_all(&directory)
            .await
            .map_err(NetError::file_io("remove", &directory))?;
    }
    Ok(())
}

async fn file_has_content(path: &Path, text: &str) -> bool {
    fs::read_to_string(path).await.is_ok_and(|found| found == text)
}

/// The argument with which dnsmasq is started, and recognised later.
fn conf_argument(directory: &Path) -> String {
    format!("--conf-file={}/conf", directory.display())
}

/// The dnsmasq of a network, if it runs.
async fn find_process(directory: &Path) -> Option<OwnedFd> {
    let pid: u32 = fs::read_to_string(directory.join(RUN_DIRECTORY).join("pid"))
        .await
        .ok()?
        .trim()
        .parse()
        .ok()?;
    let process = pidfd_open(Pid::from_raw(pid.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
    // The pid may have been reused by now. If it is reused after this line, the pidfd has no effect.
    let command = fs::read(format!("/proc/{pid}/cmdline")).await.ok()?;
    let own = conf_argument(directory);
    let mut arguments = command.split(|byte| *byte == 0);
    arguments.any(|argument| argument == own.as_bytes()).then_some(process)
}

async fn read_group(directory: &Path) -> Option<Pid> {
    let bytes = fs::read(directory.join(GROUP_FILE)).await.ok()?;
    // For the kernel, 1 would stand for all processes.
    let id = Some(i32::from_ne_bytes(bytes.try_into().ok()?)).filter(|id| *id > 1)?;
    Pid::from_raw(id)
}

/// Warns if dnsmasq has found the host's account in place of the user of its network. Other programs have that account
/// too, so its process group gets no signal.
pub async fn account_warning(state: &Path, network: &PrivateNet) -> Option<String> {
    let user = User::for_network(network.network.number)?;
    let file = network_directory(state, &network.network)
        .join(RUN_DIRECTORY)
        .join("pid");
    let pid: u32 = fs::read_to_string(file).await.ok()?.trim().parse().ok()?;
    let status = fs::read_to_string(format!("/proc/{pid}/status")).await.ok()?;
    let has = |field: &str, id: u32| status.contains(&format!("\n{field}:\t{id}\t"));
    (has("Gid", user.gid) && !has("Uid", user.uid)).then(|| {
        format!(
            "the dnsmasq of network {} runs as {ACCOUNT}, so the server may fail to end it if a guest takes it over. \
             Give the server CAP_SYS_ADMIN, do not let nscd cache users, and then end process {pid}",
            network.name
        )
    })
}

/// The processes in this network namespace with the group of a network, which they cannot change. Servers in other
/// namespaces have the same groups.
fn find_members(user: &User) -> io::Result<Vec<OwnedFd>> {
    let namespace = std::fs::read_link("/proc/thread-self/ns/net")?;
    let group = format!("\nGid:\t{}\t", user.gid);
    let open_member = |entry: std::fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let process = pidfd_open(pid, PidfdFlags::empty()).ok()?;
        // It has the name of the process, which may be any bytes.
        let status = std::fs::read(entry.path().join("status")).ok()?;
        let is_member = String::from_utf8_lossy(&status).contains(&group)
            && std::fs::read_link(entry.path().join("ns/net")).ok()? == namespace;
        is_member.then_some(process)
    };
    Ok(std::fs::read_dir("/proc")?.flatten().filter_map(open_member).collect())
}

/// Ends dnsmasq and what it has started. One that was taken over may have another name or id than in its pid file.
async fn stop(directory: &Path, known: Option<OwnedFd>, user: Option<&User>) -> Result<(), NetError> {
    if let Some(process) = known {
        terminate(process).await?;
    }
    let Some(user) = user else {
        return Ok(());
    };
    // A search would miss one that keeps moving to a new process.
    if let Some(group) = read_group(directory).await {
        let killed = user.kill_group(group);
        killed.map_err(NetError::file_io("stop dnsmasq in", directory))?;
    }
    for _ in 0..STOP_ROUNDS {
        let members = find_members(user).map_err(|source| NetError::Io {
            what: "list the processes of dnsmasq".to_owned(),
            source,
        })?;
        if members.is_empty() {
            return Ok(());
        }
        // All at once, so that none replaces another. `terminate` reports the same error.
        for process in &members {
            let _ = pidfd_send_signal(process, Signal::KILL);
        }
        for process in members {
            terminate(process).await?;
        }
    }
    Err(NetError::Failed {
        program: DNSMASQ.name,
        message: format!(
            "it keeps starting processes. End all of those with the group id {}",
            user.gid
        ),
    })
}

/// Ends a process and waits until it has released its sockets.
async fn terminate(process: OwnedFd) -> Result<(), NetError> {
    let ending = tokio::task::spawn_blocking(move || {
        // It has nothing to save, and could ignore another signal.
        pidfd_send_signal(&process, Signal::KILL)?;
        let deadline = Timespec {
            tv_sec: EXIT_TIMEOUT.as_secs().cast_signed(),
            tv_nsec: 0,
        };
        retry_on_intr(|| poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&deadline)))
    });
    let source: io::Error = match ending.await {
        Ok(Ok(1..) | Err(Errno::SRCH)) => return Ok(()),
        Ok(Ok(0)) => {
            return Err(NetError::TimedOut {
                program: DNSMASQ.name,
                deadline: EXIT_TIMEOUT,
            });
        }
        Ok(Err(errno)) => errno.into(),
        Err(panic) => panic.into(),
    };
    Err(NetError::Io {
        what: "stop dnsmasq".to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::tests::sample;

    const BLUE: &str = "\
interface=pn7
bind-dynamic
except-interface=lo
no-hosts
domain=blue.internal
local=/blue.internal/
expand-hosts
addn-hosts=./names
dhcp-hostsfile=./guests
dhcp-range=10.90.7.0,static,255.255.255.0,1h
dhcp-option=option:router,10.90.7.1
dhcp-option=option:dns-server,10.90.7.1
dhcp-option=option:mtu,1450
dhcp-authoritative
dhcp-broadcast
no-ping
leasefile-ro
pid-file=/state/pn7/run/pid
";

    #[test]
    fn the_files_of_a_network_are_these() {
        let desired = sample();
        let blue = &desired.private_networks[0];
        let directory = network_directory(Path::new("/state"), &blue.network);
        assert_eq!(configuration(blue, 1450, &directory, true), BLUE);
        let unconfined = BLUE.replace("=./", "=/state/pn7/");
        assert_eq!(configuration(blue, 1450, &directory, false), unconfined);
        assert_eq!(hosts_file(blue), "10.90.7.10 web\n10.90.7.11 db\n");
        assert_eq!(
            dhcp_hosts_file(&desired, &blue.network),
            "52:54:00:00:00:10,10.90.7.10,web\n"
        );
    }

    #[test]
    fn a_network_without_a_way_out_offers_no_router_and_no_names_of_the_world() {
        let desired = sample();
        let vault = configuration(&desired.private_networks[1], 1450, Path::new("/state/pn8"), true);
        assert!(
            vault.contains("\ndhcp-option=option:router\n") && vault.contains("\nno-resolv\n"),
            "{vault}"
        );
    }

    #[tokio::test]
    async fn a_process_that_only_has_the_id_is_not_taken_for_dnsmasq() {
        let directory = tempfile::tempdir().unwrap();
        let run = directory.path().join(RUN_DIRECTORY);
        std::fs::create_dir(&run).unwrap();
        let own = std::process::id().to_string();
        for pid in [own.as_str(), "0", "-1", "x"] {
            std::fs::write(run.join("pid"), pid).unwrap();
            assert!(find_process(directory.path()).await.is_none(), "{pid}");
        }
    }

    #[tokio::test]
    async fn a_process_that_keeps_moving_is_ended() {
        const MOVES: &str = "use POSIX; setuid(shift) or die; syswrite STDOUT, 'x'; \
                             while (time < $^T + 30) { _exit(0) if fork; setpgid(0, 0); setsid() }";
        // No other test has a network with this number.
        let Some(user) = User::for_network(u16::MAX) else {
            return;
        };
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join(RUN_DIRECTORY)).unwrap();
        let mut command = tokio::process::Command::new("/usr/bin/perl");
        command.args(["-e", MOVES, &user.uid.to_string()]);
        command.env_clear().stdout(Stdio::piped());
        let setup = confine(directory.path(), &user).unwrap();
        setup.apply_to(command.as_std_mut());
        let mut first = command.spawn().unwrap();
        let mut output = first.stdout.take().unwrap();
        assert_eq!(output.read_u8().await.unwrap(), b'x');
        first.wait().await.unwrap();

        stop(directory.path(), None, Some(&user)).await.unwrap();
        // The pipe closes with the last of them.
        let closed = tokio::time::timeout(EXIT_TIMEOUT, output.read_u8()).await;
        assert_eq!(closed.unwrap().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
