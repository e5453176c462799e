//! Runs Ceph's own programs for one pool. Unlike a library call, a program that hangs can be killed.
//!
//! Must never: mistake a pool that cannot be reached for an image or an object that does not exist.

mod diff;
pub(crate) mod driver;

use std::io::{self, Seek, Write};
use std::process::{Output, Stdio};
use std::time::Duration;

use plasmavmc_core::ceph::may_keep_flattening;
use plasmavmc_core::disk_space::FilesystemSpace;
use plasmavmc_kvm::answer::{self, AnswerLimit};
use plasmavmc_kvm::argv::CephAccess;
use plasmavmc_kvm::launcher::LaunchCommandExt;
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::tool::Tool;
use plasmavmc_sandbox::Access;
use rustix::process::Resource;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, BufReader};
use tokio::process::Child;
use tokio::time::{Instant, sleep, timeout};

use crate::content::BlockSet;

/// Longer than Ceph waits for the lock of a dead client.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// For commands that visit every object of an image.
const BULK_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// Ceph counts an image as open for 30 s after its client has died.
const WATCH_TIMEOUT: Duration = Duration::from_secs(40);
const USAGE_RETRIES: usize = 8;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// With fast-diff, a backup need not ask for each object whether it has changed.
const IMAGE_FEATURES: &str = "layering,exclusive-lock,object-map,fast-diff,deep-flatten";
/// Enough for a blocklist of 50,000 clients.
const TEXT_LIMIT: AnswerLimit = AnswerLimit::new(4 << 20, 4 << 20);
/// Enough for the usage of 50,000 images and snapshots.
const JSON_LIMIT: AnswerLimit = AnswerLimit {
    objects: 64_000,
    ..AnswerLimit::new(16 << 20, 500_000)
};
/// Kept of the beginning of a program's log, and again of its end.
const LOG_PART_BYTES: usize = 32 << 10;
const MAX_REASON_BYTES: usize = 1000;
/// The largest value, the firmware state of a VM, is much smaller.
const MAX_VALUE_BYTES: u64 = 8 << 20;

#[derive(Debug, thiserror::Error)]
pub enum CephError {
    #[error("{0} is not installed: install the package ceph-common")]
    NotInstalled(&'static str),
    #[error("QEMU has no RBD driver: install the package qemu-block-extra")]
    NoQemuDriver,
    #[error("cannot reach Ceph: check the addresses of its monitors, the network, and its OSDs")]
    Unreachable,
    #[error("Ceph refuses user client.{0}: check its name, its key, and that it has mon 'profile rbd'")]
    Authentication(String),
    #[error("Ceph has no pool {0}: create it with `ceph osd pool create {0}` and `rbd pool init {0}`")]
    NoPool(String),
    #[error(
        "Ceph user client.{user} lacks permission to {action}: run \
         `ceph auth caps client.{user} mon 'profile rbd' osd 'profile rbd pool={pool}'`"
    )]
    Denied {
        user: String,
        pool: String,
        action: &'static str,
    },
    #[error("Ceph pool {0} is full, which may also block deleting: raise its quota, or add OSDs")]
    Full(String),
    #[error("`{0}` failed: the image is open in a program. `rbd status` shows its address")]
    InUse(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Exists(String),
    #[error("{0}")]
    Failed(String),
    #[error("cannot run a program of Ceph")]
    Io(#[from] io::Error),
    #[error("cannot understand the answer of Ceph")]
    Answer(#[from] serde_json::Error),
}

/// Turns "not found" into `None`.
pub fn if_found<T>(result: Result<T, CephError>) -> Result<Option<T>, CephError> {
    match result {
        Err(CephError::NotFound(_)) => Ok(None),
        result => result.map(Some),
    }
}

/// The text of [`CephAccess::config`]. The caller has validated the values.
pub fn config_text(monitors: &[String], key: &str) -> String {
    // - Clones of format 2 need no protected snapshot, and their parent can be deleted.
    // - Ceph would put a frozen VM on its blocklist, and shorten our own entries to an hour.
    format!(
        "[global]\n\
         mon_host = {}\n\
         key = {key}\n\
         keyring =\n\
         log_file =\n\
         admin_socket =\n\
         client_mount_timeout = 5\n\
         rbd_default_clone_format = 2\n\
         rbd_move_parent_to_trash_on_remove = true\n\
         rbd_default_snapshot_quiesce_mode = skip\n\
         rbd_blocklist_on_break_lock = false\n",
        monitors.join(",")
    )
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct RbdSnapshot {
    pub name: String,
    #[serde(rename = "size")]
    pub size_bytes: u64,
}

/// One pool of Ceph.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ceph(pub CephAccess);

impl Ceph {
    async fn run(&self, program: &'static str, arguments: &[&str]) -> Result<Vec<u8>, CephError> {
        self.run_with(program, Tool::job(program), arguments, Stdio::null(), TEXT_LIMIT)
            .await
    }

    async fn launch(
        &self,
        program: &'static str,
        tool: Tool,
        arguments: &[&str],
        input: Stdio,
    ) -> Result<Child, CephError> {
        let mut command = tool.with_ceph(Some(&self.0)).command().await?;
        command
            .current_dir("/")
            .arg("--conf")
            .arg(&self.0.config)
            .args(["--id", &self.0.user]);
        if program != "ceph" {
            command.args(["--pool", &self.0.pool]);
        }
        command
            .args(arguments)
            .stdin(input)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.launch().await.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => CephError::NotInstalled(program),
            _ => error.into(),
        })
    }

    async fn run_with(
        &self,
        program: &'static str,
        tool: Tool,
        arguments: &[&str],
        input: Stdio,
        output_limit: AnswerLimit,
    ) -> Result<Vec<u8>, CephError> {
        let is_bulk = program == "rbd"
            && matches!(
                arguments,
                ["rm" | "resize" | "du" | "flatten", ..] | ["snap", "purge", ..]
            );
        // The others fence clients, and decide whether the pool is offered.
        let child = self.launch(program, tool.urgent(!is_bulk), arguments, input).await?;
        let limit = if is_bulk { BULK_TIMEOUT } else { COMMAND_TIMEOUT };
        let output = timeout(limit, collect_output(program, child, output_limit));
        // Killed, they would stay connected to the image for 30 s, and delay its VM. It does no harm if they end late.
        let output = if matches!(arguments, ["snap", "rm", ..] | ["lock", "ls", ..]) {
            tokio::spawn(output).await.map_err(io::Error::from)?
        } else {
            output.await
        };
        let output = output.map_err(|_| CephError::Unreachable)??;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let action = if program == "ceph" {
            "fence clients"
        } else {
            "use the pool"
        };
        // rados reports a missing key on its standard output.
        let said = if program == "rados" { output.stdout } else { Vec::new() };
        let said = String::from_utf8_lossy(&[output.stderr, said].concat()).into_owned();
        Err(self.classify(&format!("{program} {}", arguments.join(" ")), action, &said))
    }

    /// The three programs have no common exit codes.
    fn classify(&self, command: &str, action: &'static str, stderr: &str) -> CephError {
        let has = |words: &[&str]| words.iter().any(|word| stderr.contains(word));
        let (user, pool) = (self.0.user.clone(), self.0.pool.clone());
        // The other lines are the log of its library.
        let is_message = |line: &&str| !line.is_empty() && !line.starts_with(|it: char| it.is_ascii_digit());
        let crash = stderr.lines().find(|line| line.contains("FAILED ceph_assert"));
        let reason = crash.or_else(|| stderr.lines().rfind(is_message));
        let reason = reason.unwrap_or(stderr).trim();
        let reason = &reason[..reason.floor_char_boundary(MAX_REASON_BYTES)];
        let message = format!("`{command}` failed: {reason}");
        if has(&["handle_auth_bad_method", "failed to decode key", "cannot parse key"]) {
            CephError::Authentication(user)
        } else if has(&["timed out", "(110)"]) {
            CephError::Unreachable
        } else if has(&["connect to", "connecting to", "fetch mon config", "config file"]) {
            if has(&["(13)", "errno 13"]) {
                CephError::Authentication(user)
            } else if has(&["fetch mon config"]) {
                CephError::Unreachable
            } else {
                CephError::Failed(message)
            }
        } else if has(&["opening pool"]) {
            CephError::NoPool(pool)
        } else if has(&["EACCES", "(1) ", "(13) "]) {
            CephError::Denied { user, pool, action }
        } else if has(&["(28) ", "(122) "]) {
            CephError::Full(pool)
        } else if has(&["still has watchers"]) {
            CephError::InUse(command.to_owned())
        } else if has(&["(17) "]) {
            CephError::Exists(message)
        } else if has(&["(2) ", "No such key"]) {
            CephError::NotFound(message)
        } else {
            CephError::Failed(message)
        }
    }

    async fn query<T: DeserializeOwned>(&self, program: &'static str, arguments: &[&str]) -> Result<T, CephError> {
        let arguments = [arguments, &["--format", "json"]].concat();
        let output = self
            .run_with(program, Tool::job(program), &arguments, Stdio::null(), JSON_LIMIT)
            .await?;
        Ok(serde_json::from_slice(&output)?)
    }

    async fn rbd(&self, arguments: &[&str]) -> Result<(), CephError> {
        self.run("rbd", arguments).await.map(drop)
    }

    /// Fails unless the QEMU of this host can open RBD images.
    pub async fn check_qemu_driver() -> Result<(), CephError> {
        let mut command = Tool::job("qemu-img").command().await?;
        command.arg("--help").stdout(Stdio::piped()).stderr(Stdio::piped());
        let help = collect_output("qemu-img", command.launch().await?, TEXT_LIMIT);
        let help = timeout(COMMAND_TIMEOUT, help).await.map_err(io::Error::from)??;
        let has_driver = String::from_utf8_lossy(&help.stdout)
            .split_whitespace()
            .any(|word| word == "rbd");
        has_driver.then_some(()).ok_or(CephError::NoQemuDriver)
    }

    pub async fn images(&self) -> Result<Vec<String>, CephError> {
        self.query("rbd", &["ls"]).await
    }

    /// `None`: there is no such image or snapshot.
    pub async fn size_bytes(&self, image: &str) -> Result<Option<u64>, CephError> {
        let info: Option<Value> = if_found(self.query("rbd", &["info", image]).await)?;
        Ok(info.and_then(|info| info["size"].as_u64()))
    }

    /// The size of each image, and the space that it takes with its snapshots.
    pub async fn usage(&self) -> Result<Vec<(String, u64, u64)>, CephError> {
        // It fails if any image or snapshot of the pool is removed meanwhile.
        let mut usage = self.query::<Value>("rbd", &["du"]).await;
        for _ in 0..USAGE_RETRIES {
            if matches!(usage, Err(CephError::NotFound(_))) {
                sleep(RETRY_INTERVAL).await;
                usage = self.query("rbd", &["du"]).await;
            }
        }
        let mut used_bytes = 0;
        // The snapshots of an image come before it.
        let image = |row: &Value| {
            used_bytes += row["used_size"].as_u64()?;
            let (name, size_bytes) = (row["name"].as_str()?.to_owned(), row["provisioned_size"].as_u64()?);
            row["snapshot"]
                .is_null()
                .then(|| (name, size_bytes, std::mem::take(&mut used_bytes)))
        };
        Ok(usage?["images"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(image)
            .collect())
    }

    pub async fn create(&self, image: &str, size_bytes: u64) -> Result<(), CephError> {
        let size = format!("{size_bytes}B");
        self.rbd(&["create", image, "--size", &size, "--image-feature", IMAGE_FEATURES])
            .await
    }

    /// `parent` is `IMAGE@SNAPSHOT`.
    pub async fn clone_snapshot(&self, parent: &str, image: &str) -> Result<(), CephError> {
        self.rbd(&["clone", parent, &format!("{}/{image}", self.0.pool)]).await
    }

    /// Counts the parent of an image, the parent of that one, and so on, up to `limit`.
    pub async fn count_ancestors(&self, image: &str, limit: usize) -> Result<usize, CephError> {
        let mut info: Value = self.query("rbd", &["info", image]).await?;
        for count in 0..limit {
            // A parent in the trash has no name.
            let Some(id) = info["parent"]["id"].as_str().map(|id| format!("--image-id={id}")) else {
                return Ok(count);
            };
            info = self.query("rbd", &["info", id.as_str()]).await?;
        }
        Ok(limit)
    }

    /// Copies the data of its ancestors into a clone, which then has none. It stops early if the pool runs short of
    /// space. The clone then keeps its ancestors, and has the same content.
    pub async fn flatten(&self, image: &str) -> Result<(), CephError> {
        let arguments = ["flatten", image, "--no-progress"];
        tokio::select! {
            flattened = self.rbd(&arguments) => return flattened,
            short = self.wait_until_short_of_space() => short?,
        }
        tracing::warn!(image, pool = %self.0.pool, "stopped flattening a clone, because its pool may get full");
        // The program was killed. Until Ceph has noticed that, QEMU would wait for its lock.
        let deadline = Instant::now() + WATCH_TIMEOUT;
        while Instant::now() < deadline && !self.watchers(image).await?.is_empty() {
            sleep(SPACE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn wait_until_short_of_space(&self) -> Result<(), CephError> {
        loop {
            sleep(SPACE_POLL_INTERVAL).await;
            if !may_keep_flattening(self.space().await?) {
                return Ok(());
            }
        }
    }

    pub async fn grow(&self, image: &str, size_bytes: u64) -> Result<(), CephError> {
        self.rbd(&["resize", image, "--size", &format!("{size_bytes}B"), "--no-progress"])
            .await
    }

    /// Whether the pool lists an image. That it can be opened does not show this: see [`Self::rename`].
    pub async fn is_listed(&self, image: &str) -> Result<bool, CephError> {
        Ok(self.images().await?.iter().any(|it| it == image))
    }

    /// Fails if the new name is listed, or the old one is not.
    ///
    /// Ceph renames in three steps: it writes the object `rbd_id.NEW`, changes its list, and removes `rbd_id.OLD`. If it
    /// is interrupted, the image has a second name that is not listed, and that no other image can get.
    pub async fn rename(&self, from: &str, to: &str) -> Result<(), CephError> {
        if !self.is_listed(from).await? {
            return Err(CephError::NotFound(format!(
                "Ceph pool {} has no image {from}",
                self.0.pool
            )));
        }
        let arguments = ["rename", from, &format!("{}/{to}", self.0.pool)];
        match self.rbd(&arguments).await {
            Err(CephError::Exists(_)) if self.remove_second_name(to).await? => self.rbd(&arguments).await,
            renamed => renamed,
        }
    }

    /// Removes a name that an interrupted rename has left. `false`: it is the listed name of an image.
    async fn remove_second_name(&self, name: &str) -> Result<bool, CephError> {
        let deadline = Instant::now() + WATCH_TIMEOUT;
        loop {
            // A rename that is still under way has the image open.
            let is_open = if_found(self.watchers(name).await)?.is_some_and(|it| !it.is_empty());
            if self.is_listed(name).await? {
                return Ok(false);
            }
            if !is_open || Instant::now() >= deadline {
                return self.remove_object(&format!("rbd_id.{name}")).await.map(|()| true);
            }
            sleep(SPACE_POLL_INTERVAL).await;
        }
    }

    /// Removes an image with its snapshots, if it exists. Ceph keeps what clones need, and refuses an image that is open.
    pub async fn remove(&self, image: &str) -> Result<(), CephError> {
        self.remove_checked(image, || std::future::ready(Ok::<(), CephError>(())))
            .await
    }

    /// The same, if `check` succeeds before each command. While this waits, another image may get the name.
    pub(crate) async fn remove_checked<E, F>(&self, image: &str, check: impl Fn() -> F) -> Result<(), E>
    where
        E: From<CephError>,
        F: Future<Output = Result<(), E>>,
    {
        check().await?;
        // Ceph would follow a second name, and remove the image that it belongs to.
        if !self.is_listed(image).await? && self.remove_second_name(image).await? {
            return Ok(());
        }
        if_found(self.rbd(&["snap", "purge", image, "--no-progress"]).await)?;
        let deadline = Instant::now() + WATCH_TIMEOUT;
        loop {
            check().await?;
            match self.rbd(&["rm", image, "--no-progress"]).await {
                Err(CephError::InUse(_)) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                removed => return if_found(removed).map(drop).map_err(E::from),
            }
        }
    }

    pub async fn snapshots(&self, image: &str) -> Result<Vec<RbdSnapshot>, CephError> {
        Ok(if_found(self.query("rbd", &["snap", "ls", image]).await)?.unwrap_or_default())
    }

    /// Creates `IMAGE@SNAPSHOT`, unless it exists.
    pub async fn create_snapshot(&self, snapshot: &str) -> Result<(), CephError> {
        match self.rbd(&["snap", "create", snapshot, "--no-progress"]).await {
            Err(CephError::Exists(_)) => Ok(()),
            created => created,
        }
    }

    pub async fn remove_snapshot(&self, snapshot: &str) -> Result<(), CephError> {
        if_found(self.rbd(&["snap", "rm", snapshot, "--no-progress"]).await).map(drop)
    }

    /// Where an image or a snapshot has data, or differs from an earlier snapshot of the same image.
    pub async fn changed_blocks(
        &self,
        image: &str,
        size_bytes: u64,
        since: Option<&str>,
    ) -> Result<BlockSet, CephError> {
        let mut arguments = vec!["diff", image, "--whole-object", "--format", "json"];
        arguments.extend(since.into_iter().flat_map(|since| ["--from-snap", since]));
        let mut child = self.launch("rbd", Tool::job("rbd"), &arguments, Stdio::null()).await?;
        let pipes = child.stdout.take().zip(child.stderr.take());
        let (stdout, stderr) = pipes.ok_or(io::Error::from(io::ErrorKind::BrokenPipe))?;
        let read = async {
            let (blocks, log) = tokio::try_join!(
                diff::read_blocks(BufReader::new(stdout), size_bytes),
                read_log(BufReader::new(stderr))
            )?;
            Ok::<_, io::Error>((blocks, log, child.wait().await?))
        };
        let read = timeout(BULK_TIMEOUT, read).await.map_err(|_| CephError::Unreachable)?;
        let (blocks, log, status) =
            read.map_err(|error| CephError::Failed(format!("cannot read what rbd prints: {error}")))?;
        let command = format!("rbd {}", arguments.join(" "));
        if !status.success() {
            return Err(self.classify(&command, "use the pool", &String::from_utf8_lossy(&log)));
        }
        blocks.ok_or_else(|| CephError::Failed(format!("`{command}` has printed an incomplete list")))
    }

    /// The addresses of the clients that have an image open. One that is silent for 30 s is left out.
    pub async fn watchers(&self, image: &str) -> Result<Vec<String>, CephError> {
        let status: Value = self.query("rbd", &["status", image]).await?;
        Ok(addresses(&status["watchers"]))
    }

    /// The address of the client that has last written to an image, unless it has closed it.
    pub async fn lock_owners(&self, image: &str) -> Result<Vec<String>, CephError> {
        Ok(addresses(&self.query("rbd", &["lock", "ls", image]).await?))
    }

    /// Once this returns, no write of that client can follow a read or a write of a client that connects later.
    pub async fn blocklist(&self, address: &str, duration: Duration) -> Result<(), CephError> {
        // Ceph takes an address without a nonce for the whole host.
        let is_one_client = address.rsplit_once('/').is_some_and(|(socket, nonce)| {
            socket.parse::<std::net::SocketAddr>().is_ok() && nonce.parse::<u64>().is_ok_and(|nonce| nonce != 0)
        });
        if !is_one_client {
            return Err(CephError::Failed(format!(
                "{address:?} is not the address of one Ceph client"
            )));
        }
        let seconds = duration.as_secs().to_string();
        self.run("ceph", &["osd", "blocklist", "add", address, &seconds])
            .await
            .map(drop)
    }

    pub async fn blocklisted(&self) -> Result<Vec<String>, CephError> {
        let output = self.run("ceph", &["osd", "blocklist", "ls"]).await?;
        let text = String::from_utf8_lossy(&output);
        Ok(text
            .lines()
            .filter_map(|line| line.split_whitespace().next())
            .map(str::to_owned)
            .collect())
    }

    /// The size of the pool, and what it can still take. `None`: Ceph has no manager that could tell.
    pub async fn space(&self) -> Result<Option<FilesystemSpace>, CephError> {
        let usage: Value = self.query("ceph", &["df", "detail"]).await?;
        let mut pools = usage["pools"].as_array().into_iter().flatten();
        Ok(pools.find(|pool| pool["name"] == self.0.pool).and_then(|pool| {
            let number = |name: &str| pool["stats"][name].as_u64();
            let (stored, free) = (number("stored")?, number("max_avail")?);
            let quota = number("quota_bytes").filter(|quota| *quota > 0);
            let free_bytes = quota.map_or(free, |quota| free.min(quota.saturating_sub(stored)));
            Some(FilesystemSpace {
                total_bytes: stored.saturating_add(free_bytes),
                free_bytes,
            })
        }))
    }

    /// Whether Ceph makes all writes to the pool wait.
    pub async fn is_full(&self) -> Result<bool, CephError> {
        let pools: Vec<Value> = self.query("ceph", &["osd", "pool", "ls", "detail"]).await?;
        let pool = pools.iter().find(|pool| pool["pool_name"] == self.0.pool);
        let flags = pool.and_then(|pool| pool["flags_names"].as_str()).unwrap_or_default();
        Ok(flags.split(',').any(|flag| flag == "full"))
    }

    /// One line, such as `HEALTH_WARN 1 osds down`.
    pub async fn health(&self) -> Result<String, CephError> {
        let output = self.run("ceph", &["health"]).await?;
        Ok(String::from_utf8_lossy(&output).trim().replace(char::is_control, " "))
    }

    /// The keys of the values that are attached to an object.
    pub async fn keys(&self, object: &str) -> Result<Vec<String>, CephError> {
        let output = if_found(self.run("rados", &["listomapkeys", object]).await)?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&output).lines().map(str::to_owned).collect())
    }

    pub async fn get(&self, object: &str, key: &str) -> Result<Option<Vec<u8>>, CephError> {
        // Without a file, the program prints a hex dump.
        let file = tempfile::NamedTempFile::new_in(self.0.config.with_file_name(""))?;
        let tool = Tool::job("rados")
            .own_file(file.path().to_owned(), Access::Write)
            .limit(Resource::Fsize, MAX_VALUE_BYTES);
        let path = file.path().to_string_lossy();
        let read = self
            .run_with(
                "rados",
                tool,
                &["getomapval", object, key, &path],
                Stdio::null(),
                TEXT_LIMIT,
            )
            .await;
        Ok(if_found(read)?.map(|_| pool_fs::read(file.path())).transpose()?)
    }

    /// Replaces a value atomically.
    pub async fn set(&self, object: &str, key: &str, value: &[u8]) -> Result<(), CephError> {
        // From a pipe, the program would store half of the value if this process dies.
        let mut file = tempfile::tempfile()?;
        file.write_all(value)?;
        file.rewind()?;
        let arguments = ["setomapval", object, key];
        self.run_with("rados", Tool::job("rados"), &arguments, file.into(), TEXT_LIMIT)
            .await
            .map(drop)
    }

    pub async fn remove_key(&self, object: &str, key: &str) -> Result<(), CephError> {
        if_found(self.run("rados", &["rmomapkey", object, key]).await).map(drop)
    }

    pub async fn remove_object(&self, object: &str) -> Result<(), CephError> {
        if_found(self.run("rados", &["rm", object, "--force-full"]).await).map(drop)
    }
}

/// Waits for the end of a program. One that prints too much is killed, because its `Child` is dropped.
async fn collect_output(program: &'static str, mut child: Child, limit: AnswerLimit) -> Result<Output, CephError> {
    let pipes = child.stdout.take().zip(child.stderr.take());
    let (stdout, stderr) = pipes.ok_or(io::Error::from(io::ErrorKind::BrokenPipe))?;
    let read = tokio::try_join!(
        answer::read_to_end(BufReader::new(stdout), limit),
        read_log(BufReader::new(stderr))
    );
    let (stdout, stderr) =
        read.map_err(|error| CephError::Failed(format!("cannot read what {program} prints: {error}")))?;
    let status = child.wait().await?;
    Ok(Output { status, stdout, stderr })
}

/// Leaves out the middle of a long log. A program that works may log much, and the reason of a failure comes last.
async fn read_log(mut input: impl AsyncBufRead + Unpin) -> io::Result<Vec<u8>> {
    let mut log = Vec::new();
    loop {
        let bytes = input.fill_buf().await?;
        if bytes.is_empty() {
            return Ok(log);
        }
        log.extend_from_slice(bytes);
        let used = bytes.len();
        input.consume(used);
        if log.len() > 2 * LOG_PART_BYTES {
            log.drain(LOG_PART_BYTES..log.len() - LOG_PART_BYTES);
        }
    }
}

fn addresses(clients: &Value) -> Vec<String> {
    let clients = clients.as_array().into_iter().flatten();
    clients
        .filter_map(|client| client["address"].as_str())
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a script of Perl in place of `rbd`.
    async fn run_script(script: &str, limit: AnswerLimit) -> Result<Output, CephError> {
        let mut command = tokio::process::Command::new("perl");
        command.args(["-e", script]).kill_on_drop(true);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        collect_output("rbd", command.launch().await?, limit).await
    }

    #[tokio::test]
    async fn a_program_that_prints_too_much_is_refused() {
        for (script, limit, unit) in [
            ("print 'x' x 5_000_000", TEXT_LIMIT, "bytes"),
            ("print '[', '0,' x 600_000", JSON_LIMIT, "values"),
            ("print '[', '{},' x 100_000", JSON_LIMIT, "objects"),
        ] {
            let error = run_script(script, limit).await.map(drop).unwrap_err().to_string();
            assert!(error.contains("rbd prints") && error.ends_with(unit), "{error}");
        }
    }

    #[tokio::test]
    async fn a_long_log_ends_no_program_and_keeps_its_first_and_last_lines() {
        let script = "print STDERR 'first', 'x' x 1_000_000, 'last'; print 'done'";
        let output = run_script(script, TEXT_LIMIT).await.unwrap();
        assert!(output.status.success() && output.stdout == b"done");
        assert!(output.stderr.starts_with(b"first") && output.stderr.ends_with(b"last"));
        assert_eq!(output.stderr.len(), 2 * LOG_PART_BYTES);
    }
}
