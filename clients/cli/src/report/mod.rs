//! `plasmavmc report`: one file for a bug report.
//!
//! All content comes through the public API, which returns no secret of the cluster. What looks like a secret of a user
//! is removed as well. The report lists what could not be collected, because it is made for clusters that do not work.

mod metrics;
mod redact;

use std::path::PathBuf;
use std::time::Duration;

use futures::StreamExt;
use plasmavmc_identity::redact_text;
use plasmavmc_json::{ApiMessage, Node, to_node};
use plasmavmc_proto::api::{
    ClusterStatusRequest, ExplainVmRequest, GetHostReportRequest, GetLastDrillRequest, Host, ListHostsRequest,
    ListVmsRequest,
};
use redact::redact_secrets;

use crate::args::{EventsArgs, ReportArgs};
use crate::context::Context;
use crate::failure::{ExitKind, Failure};
use crate::private_file::PrivateFile;
use crate::show::{drill_text, event_line, format_timestamp, operation_text, print};
use crate::{events, operations, vms};

/// In a large cluster, only the VMs in the worst state are explained.
const MAX_EXPLAINED_VMS: usize = 50;
const HOSTS_AT_ONCE: usize = 8;
const MAX_OPERATIONS: u32 = 1000;
const EVENTS_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn run(context: &Context, args: ReportArgs) -> Result<(), Failure> {
    let now_ms = context.screen.now_ms;
    let stem = format!("plasmavmc-report-{}", format_timestamp(now_ms).replace(':', ""));
    let to = args.to.unwrap_or_else(|| PathBuf::from(format!("{stem}.tar")));
    let mut report = Report {
        archive: tar::Builder::new(Vec::new()),
        directory: stem,
        modified_s: now_ms / 1000,
        missing: Vec::new(),
    };
    report.collect_diagnostics(context).await;
    let missing = report.missing.len();
    let failure = |error| Failure::io(format!("write {}", to.display()), error);
    let bytes = report.into_tar().map_err(failure)?;
    let mut file = PrivateFile::create(&to).map_err(failure)?;
    file.write(&bytes).map_err(failure)?;
    file.persist().map_err(failure)?;
    if missing > 0 {
        context.print_note(&format!(
            "missing.txt in the report lists what could not be collected ({missing})"
        ));
    }
    print(&to.display().to_string())
}

struct Report {
    archive: tar::Builder<Vec<u8>>,
    /// The directory inside the archive that contains all files.
    directory: String,
    modified_s: u64,
    missing: Vec<String>,
}

impl Report {
    async fn collect_diagnostics(&mut self, context: &Context) {
        let client = &context.client;
        let servers: Vec<&str> = client.servers().iter().map(|server| server.address()).collect();
        let version = format!(
            "plasmavmc {}\nservers {}\n",
            env!("CARGO_PKG_VERSION"),
            servers.join(",")
        );
        self.add_file("version.txt", &version);
        let status = client.call("get the cluster status", ClusterStatusRequest {}).await;
        self.add_json("status.json", status.map(|status| to_node(&status)));
        // With `stale`, a server that is cut off still returns what it knows.
        let hosts = client.call("list hosts", ListHostsRequest { stale: true }).await;
        if let Ok(answer) = &hosts {
            self.add_hosts(context, &answer.hosts).await;
        }
        self.add_list("hosts.json", hosts.map(|answer| answer.hosts));
        self.add_vms(context).await;
        let operations = operations::fetch_all(context, "", true, MAX_OPERATIONS).await;
        self.add_list("operations.json", operations);
        match client.call("get the last drill", GetLastDrillRequest {}).await {
            Err(failure) if failure.exit_kind() == ExitKind::NotFound => {
                self.add_file("drill.txt", "no drill was run\n")
            }
            Err(failure) => self.missing.push(format!("drill.txt: {failure}")),
            Ok(drill) => {
                let text = format!(
                    "{}\n\n{}\n",
                    operation_text(&drill, context.screen.now_ms),
                    drill_text(&drill, false)
                );
                self.add_file("drill.txt", &redact_text(&text));
            }
        }
        self.add_events(context).await;
        for server in client.servers() {
            let name = format!("metrics-{}.txt", server.address().replace([':', '/', '[', ']'], "_"));
            match metrics::fetch(server).await {
                Ok(text) => self.add_file(&name, &text),
                Err(why) => self.missing.push(format!("{name}: {why}")),
            }
        }
    }

    async fn add_hosts(&mut self, context: &Context, hosts: &[Host]) {
        context.print_note("collecting the logs of the hosts");
        let calls = hosts.iter().map(|host| {
            let request = GetHostReportRequest { id: host.id.clone() };
            context.client.call_slow("get its logs", request)
        });
        let answers: Vec<_> = futures::stream::iter(calls).buffered(HOSTS_AT_ONCE).collect().await;
        for (Host { name: host, .. }, answer) in hosts.iter().zip(answers) {
            let parts = answer.map(|it| it.parts).unwrap_or_else(|failure| {
                self.missing.push(format!("hosts/{host}: {failure}"));
                Vec::new()
            });
            for part in parts {
                let name = format!("hosts/{host}/{}.txt", part.name);
                match part.error.as_str() {
                    "" => self.add_file(&name, &part.text),
                    error => self.missing.push(format!("{name}: {error}")),
                }
            }
        }
    }

    async fn add_vms(&mut self, context: &Context) {
        let request = ListVmsRequest {
            stale: true,
            ..ListVmsRequest::default()
        };
        let vms = match vms::all_vms(context, request).await {
            Ok(vms) => vms,
            Err(failure) => return self.missing.push(format!("vms.json: {failure}")),
        };
        self.add_json("vms.json", Ok(vms.iter().map(to_node).collect()));
        let mut worst: Vec<_> = vms.iter().collect();
        // VMs that run as they should come last.
        worst.sort_by_key(|vm| vm.power_on && vm.state() == plasmavmc_proto::api::vm::State::Running);
        for vm in worst.into_iter().take(MAX_EXPLAINED_VMS) {
            let request = ExplainVmRequest { id: vm.id.clone() };
            let explained = context.call("explain a VM", request).await;
            // Without a quorum, each of the others would wait as long, and fail too.
            let is_hopeless = matches!(explained, Err(Failure::NoServerAvailable { .. }));
            self.add_json(&format!("explain/{}.json", vm.id), explained.map(|it| to_node(&it)));
            if is_hopeless {
                break;
            }
        }
    }

    async fn add_events(&mut self, context: &Context) {
        match events::fetch_history(context, &EventsArgs::default(), None, EVENTS_IDLE_TIMEOUT).await {
            Ok(events) => {
                let lines: String = events.iter().map(|event| format!("{}\n", event_line(event))).collect();
                self.add_file("events.txt", &redact_text(&lines));
            }
            Err(failure) => self.missing.push(format!("events.txt: {failure}")),
        }
    }

    fn add_list<M: ApiMessage>(&mut self, name: &str, list: Result<Vec<M>, Failure>) {
        self.add_json(name, list.map(|list| list.iter().map(to_node).collect()));
    }

    fn add_json(&mut self, name: &str, node: Result<Node, Failure>) {
        match node {
            Ok(node) => {
                let text = serde_json::to_string_pretty(&redact_secrets(&node)).unwrap_or_default();
                self.add_file(name, &text);
            }
            Err(failure) => self.missing.push(format!("{name}: {failure}")),
        }
    }

    fn add_file(&mut self, name: &str, text: &str) {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.modified_s);
        let path = format!("{}/{name}", self.directory);
        if let Err(error) = self.archive.append_data(&mut header, path, text.as_bytes()) {
            self.missing.push(format!("{name}: {error}"));
        }
    }

    fn into_tar(mut self) -> std::io::Result<Vec<u8>> {
        if !self.missing.is_empty() {
            self.add_file("missing.txt", &redact_text(&format!("{}\n", self.missing.join("\n"))));
        }
        self.archive.into_inner()
    }
}
