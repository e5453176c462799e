//! `plasmavmc support-bundle`: one file with everything that a supporter needs to see.
//!
//! All content comes through the public API, which contains no secrets. Values in kernel command lines that look like
//! secrets are removed as well. The bundle lists what could not be collected, because it is made for clusters that do
//! not work.

mod metrics;
mod redact;

use std::path::PathBuf;
use std::time::Duration;

use plasmavmc_proto::api::{ClusterStatusRequest, ExplainVmRequest, ListHostsRequest, ListVmsRequest};
use redact::redacted;

use crate::args::{BundleArgs, EventsArgs};
use crate::context::Context;
use crate::failure::Failure;
use crate::fields::{Node, node_of};
use crate::show::{clock_time, event_line, print};
use crate::{events, operations, vms};

/// In a large cluster, only the VMs in the worst state are explained.
const EXPLAINED: usize = 50;
const OPERATIONS: u32 = 1000;
const EVENTS_SILENCE: Duration = Duration::from_secs(1);

pub async fn run(context: &Context, args: BundleArgs) -> Result<(), Failure> {
    let now_ms = context.screen.now_ms;
    let stem = format!("plasmavmc-support-{}", clock_time(now_ms).replace(':', ""));
    let to = args.to.unwrap_or_else(|| PathBuf::from(format!("{stem}.tar")));
    let mut bundle = Bundle {
        archive: tar::Builder::new(Vec::new()),
        directory: stem,
        modified_s: now_ms / 1000,
        missing: Vec::new(),
    };
    bundle.collect(context).await;
    let missing = bundle.missing.len();
    let failure = |error| Failure::io(format!("write {}", to.display()), error);
    let bytes = bundle.finish().map_err(failure)?;
    tokio::fs::write(&to, bytes).await.map_err(failure)?;
    if missing > 0 {
        context.screen.note(&format!(
            "{missing} parts could not be collected; see missing.txt in the bundle"
        ));
    }
    print(&to.display().to_string())
}

struct Bundle {
    archive: tar::Builder<Vec<u8>>,
    /// The directory inside the archive that contains all files.
    directory: String,
    modified_s: u64,
    missing: Vec<String>,
}

impl Bundle {
    async fn collect(&mut self, context: &Context) {
        let client = &context.client;
        let servers: Vec<&str> = client.servers().iter().map(|server| server.address()).collect();
        let version = format!(
            "plasmavmc {}\nservers {}\n",
            env!("CARGO_PKG_VERSION"),
            servers.join(",")
        );
        self.add("version.txt", &version);
        let status = client.ask("get the cluster status", ClusterStatusRequest {}).await;
        self.part("status.json", status.map(|status| node_of(&status)));
        // With `stale`, a server that is cut off still returns what it knows.
        let hosts = client.ask("list hosts", ListHostsRequest { stale: true }).await;
        self.part(
            "hosts.json",
            hosts.map(|answer| answer.hosts.iter().map(node_of).collect()),
        );
        self.vms(context).await;
        let operations = operations::all(context, "", true, OPERATIONS).await;
        self.part(
            "operations.json",
            operations.map(|found| found.iter().map(node_of).collect()),
        );
        self.events(context).await;
        for server in client.servers() {
            let name = format!("metrics-{}.txt", server.address().replace([':', '/', '[', ']'], "_"));
            match metrics::fetch(server).await {
                Ok(text) => self.add(&name, &text),
                Err(why) => self.missing.push(format!("{name}: {why}")),
            }
        }
    }

    async fn vms(&mut self, context: &Context) {
        let request = ListVmsRequest {
            stale: true,
            ..ListVmsRequest::default()
        };
        let vms = match vms::all_vms(context, request).await {
            Ok(vms) => vms,
            Err(failure) => return self.missing.push(format!("vms.json: {failure}")),
        };
        self.part("vms.json", Ok(vms.iter().map(node_of).collect()));
        let mut worst: Vec<_> = vms.iter().collect();
        // VMs that run as they should come last.
        worst.sort_by_key(|vm| vm.power_on && vm.state() == plasmavmc_proto::api::vm::State::Running);
        for vm in worst.into_iter().take(EXPLAINED) {
            let explained = context
                .client
                .ask("explain a VM", ExplainVmRequest { id: vm.id.clone() })
                .await;
            self.part(
                &format!("explain/{}.json", vm.id),
                explained.map(|explained| node_of(&explained)),
            );
        }
    }

    async fn events(&mut self, context: &Context) {
        let all = EventsArgs {
            follow: false,
            from: None,
            vm: None,
            host: None,
            by: None,
        };
        match events::past(context, &all, None, EVENTS_SILENCE).await {
            Ok(events) => {
                let lines: String = events.iter().map(|event| format!("{}\n", event_line(event))).collect();
                self.add("events.txt", &lines);
            }
            Err(failure) => self.missing.push(format!("events.txt: {failure}")),
        }
    }

    fn part(&mut self, name: &str, node: Result<Node, Failure>) {
        match node {
            Ok(node) => {
                let text = serde_json::to_string_pretty(&redacted(&node)).unwrap_or_default();
                self.add(name, &text);
            }
            Err(failure) => self.missing.push(format!("{name}: {failure}")),
        }
    }

    fn add(&mut self, name: &str, text: &str) {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(self.modified_s);
        let path = format!("{}/{name}", self.directory);
        if let Err(error) = self.archive.append_data(&mut header, path, text.as_bytes()) {
            self.missing.push(format!("{name}: {error}"));
        }
    }

    fn finish(mut self) -> std::io::Result<Vec<u8>> {
        if !self.missing.is_empty() {
            self.add("missing.txt", &format!("{}\n", self.missing.join("\n")));
        }
        self.archive.into_inner()
    }
}
