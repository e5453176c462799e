//! `torture examples`: the files in docs/examples are applied as they are, with Debian guests that install their
//! packages from a mirror and their containers from a registry. Then each service has to answer, and a second run has
//! to change nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::mirror::MIRROR_ADDRESS;
use super::{CliOutput, mirror, run_cli};
use crate::lab::cluster::{NamespaceCluster, PUBLISHER_ADDRESS, Publisher, catalogue_entry, until};
use crate::lab::machine::{debian_disk, stripped_agent};

const FILES: [(&str, &str); 3] = [
    ("one-vm.yaml", include_str!("../../../docs/examples/one-vm.yaml")),
    (
        "web-app-db.yaml",
        include_str!("../../../docs/examples/web-app-db.yaml"),
    ),
    ("compose.yaml", include_str!("../../../docs/examples/compose.yaml")),
];
const IMAGE: &str = "debian-12";
/// Guests without KVM boot and install packages, one after the other.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3600);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Example {
    OneVm,
    WebAppDb,
    Compose,
}

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Run only these examples
    #[arg(long, value_delimiter = ',', default_value = "one-vm,web-app-db,compose")]
    pub only: Vec<Example>,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The examples that work, and how long each took, in seconds.
    pub examples: BTreeMap<Example, f64>,
    pub problems: Vec<String>,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.problems.is_empty()
    }
}

/// Each example has a cluster of its own, because two of them expose the same port.
pub fn run(options: &Options) -> Result<Report> {
    let mut report = Report::default();
    for example in &options.only {
        let begun = Instant::now();
        let cluster = NamespaceCluster::build_with_images(1, &catalogue_entry(IMAGE, "debian.qcow2"))?;
        match cluster.run(async || run_example(&cluster, *example).await) {
            Ok(()) => drop(report.examples.insert(*example, begun.elapsed().as_secs_f64())),
            Err(error) => {
                eprintln!("{example:?}: {error:#}");
                report.problems.push(format!("{example:?}: {}", error.root_cause()));
            }
        }
    }
    Ok(report)
}

async fn run_example(cluster: &NamespaceCluster, example: Example) -> Result<()> {
    let directory = cluster.lab().directory();
    let published = directory.join("publisher");
    std::fs::create_dir(&published)?;
    std::os::unix::fs::symlink(debian_disk()?, published.join("debian.qcow2"))?;
    let _publisher = Publisher::start(&published, PUBLISHER_ADDRESS).await?;
    let _mirror = mirror::serve(&directory.join("mirror")).await?;
    let agent = stripped_agent(directory)?.display().to_string();
    cluster.start_server(0, &["--init", "--guest-agent", &agent])?;
    cluster.until_formed(0, 1).await?;
    for (name, text) in FILES {
        std::fs::write(directory.join(name), text)?;
    }
    let user = ExampleRunner { cluster, directory };
    match example {
        Example::OneVm => user.test_one_vm().await,
        Example::WebAppDb => user.test_web_app_db().await,
        Example::Compose => user.test_compose().await,
    }
}

struct ExampleRunner<'a> {
    cluster: &'a NamespaceCluster,
    directory: &'a Path,
}

impl ExampleRunner<'_> {
    async fn test_one_vm(&self) -> Result<()> {
        let file = self.file("one-vm.yaml");
        self.expect_cli_status(&format!("diff -f {}", file.display()), 8)
            .await?;
        self.check_idempotent(&format!("apply -f {} --yes", file.display()))
            .await?;
        // Nobody has asked for plasmavmc-agent: the host installs it when cloud-init has ended.
        let client = self.cluster.client(0)?;
        let reports = client.until_vm("hello", "the guest to report", RESPONSE_TIMEOUT, |vm| {
            vm.telemetry.is_some()
        });
        reports.await?;
        self.expect_cli_status("vm usage hello", 0).await?;
        let said = self.expect_cli_status("guest ensure hello", 0).await?;
        ensure!(!format!("{said:?}").contains("plasmavmc-agent"), "{said:?}");
        let said = self.expect_cli_status("guest exec hello -- hostname", 0).await?;
        ensure!(said.stdout.trim() == "hello", "{said:?}");
        Ok(())
    }

    async fn test_web_app_db(&self) -> Result<()> {
        let file = self.file("web-app-db.yaml");
        self.check_idempotent(&format!("apply -f {} --yes", file.display()))
            .await?;
        self.until_page_contains(8080, "Hello from the shop").await?;
        self.expect_cli_status("guest exec shop-app -- pg_isready -h shop-db", 0)
            .await?;
        Ok(())
    }

    async fn test_compose(&self) -> Result<()> {
        let file = self.file("compose.yaml");
        // The publisher here has only one image, and there is no Docker Hub.
        let create = format!(
            "app create {} --name wiki --expose --image {IMAGE} --registry-mirror http://{MIRROR_ADDRESS}",
            file.display()
        );
        self.check_idempotent(&create).await?;
        self.until_page_contains(8080, "database wiki").await?;

        let changed = std::fs::read_to_string(&file)?.replace("POSTGRES_DB: wiki", "POSTGRES_DB: other");
        std::fs::write(&file, changed)?;
        std::fs::write(self.file(".env"), "PORT=8081\n")?;
        self.check_idempotent(&create).await?;
        self.until_page_contains(8081, "database other").await?;
        self.expect_cli_status("vm restart wiki", 0).await?;
        self.until_page_contains(8081, "database other").await
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    async fn expect_cli_status(&self, line: &str, status: i32) -> Result<CliOutput> {
        let words: Vec<&str> = line.split(' ').collect();
        let said = run_cli(self.cluster, 0, &words, APPLY_TIMEOUT).await?;
        eprintln!("$ plasmavmc {line}\n{}{}", said.stdout, said.stderr);
        said.expect_status(status).context(line.to_owned())
    }

    /// The command does something, and nothing when it is repeated.
    async fn check_idempotent(&self, line: &str) -> Result<()> {
        ensure!(
            !self.expect_cli_status(line, 0).await?.has_nothing_to_do(),
            "{line} does nothing"
        );
        let again = self.expect_cli_status(line, 0).await?;
        ensure!(again.has_nothing_to_do(), "{line} does it again");
        ensure!(!again.stdout.contains("no longer declared"), "{again:?}");
        Ok(())
    }

    /// Waits until this port of the host serves a page with this text.
    async fn until_page_contains(&self, port: u16, text: &str) -> Result<()> {
        until(&format!("{text:?} at port {port}"), RESPONSE_TIMEOUT, async || {
            let mut stream = TcpStream::connect((self.cluster.lab()[0].ipv4(), port)).await?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
            let mut page = String::new();
            tokio::time::timeout(Duration::from_secs(30), stream.read_to_string(&mut page)).await??;
            ensure!(page.contains(text), "{page}");
            Ok(())
        })
        .await
    }
}
