//! Queries QEMU for what this host can offer to guests.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_types::{CpuCapabilities, CpuFeatureSet, CpuModel, MachineVersion};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use super::{Accelerator, cache, probe_command};
use crate::launcher::LaunchCommandExt;
use crate::qemu::{QemuVersion, machine_versions};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The models that hosts agree on, the best one first. Those with protection against Spectre come before those without.
const BASELINE_CPU_MODELS: [&str; 16] = [
    "EPYC-Milan",
    "EPYC-Rome",
    "EPYC-IBPB",
    "Icelake-Server-noTSX",
    "Cascadelake-Server-noTSX",
    "Skylake-Client-noTSX-IBRS",
    "Broadwell-noTSX-IBRS",
    "Haswell-noTSX-IBRS",
    "IvyBridge-IBRS",
    "Westmere-IBRS",
    "Broadwell-noTSX",
    "Haswell-noTSX",
    "IvyBridge",
    "SandyBridge",
    "Westmere",
    "Nehalem",
];
const QMP_QUERIES: &str = r#"{"execute": "qmp_capabilities"}
{"execute": "query-cpu-definitions", "id": "models"}
{"execute": "query-cpu-model-expansion", "arguments": {"type": "static", "model": {"name": "max"}}, "id": "features"}
{"execute": "query-machines", "id": "machines"}
{"execute": "query-version", "id": "version"}
{"execute": "quit"}
"#;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QemuFeatures {
    pub version: QemuVersion,
    pub processor: CpuCapabilities,
    pub machine_versions: Option<RangeInclusive<MachineVersion>>,
}

/// The result is cached in `cache_file` until the host reboots, or QEMU is replaced.
pub async fn detect_features(program: &Path, accelerator: Accelerator, cache_file: &Path) -> io::Result<QemuFeatures> {
    let machine = format!("none,accel={accelerator}");
    let boot_and_key = cache::boot_id().zip(cache::ProbeCacheKey::new(program, &machine, "max"));
    if let Some(cached) = boot_and_key
        .as_ref()
        .and_then(|(boot, key)| cache::lookup::<QemuFeatures>(cache_file, boot, key))
    {
        return Ok(cached);
    }
    let answers = timeout(QUERY_TIMEOUT, query_qemu(program, &machine)).await??;
    let features =
        parse_replies(&answers, accelerator).ok_or_else(|| io::Error::other("QEMU did not report its CPU models"))?;
    if let Some((boot, key)) = boot_and_key {
        // Otherwise QEMU is asked again at the next start of the server.
        let _ = cache::insert(cache_file, &boot, key, features.clone());
    }
    Ok(features)
}

async fn query_qemu(program: &Path, machine: &str) -> io::Result<String> {
    let mut child = probe_command(program)
        .args(["-no-user-config", "-nodefaults", "-display", "none"])
        .args(["-machine", machine, "-qmp", "stdio"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .launch()
        .await?;
    // Kept open: QEMU drops unanswered commands when its input ends.
    let mut input = child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
    input.write_all(QMP_QUERIES.as_bytes()).await?;
    let output = child.wait_with_output().await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn parse_replies(answers: &str, accelerator: Accelerator) -> Option<QemuFeatures> {
    let answers: Vec<Value> = answers.lines().flat_map(serde_json::from_str).collect();
    let answer = |id: &str| answers.iter().find(|it| it["id"] == id).map(|it| &it["return"]);
    let defined = answer("models")?.as_array()?;
    let is_whole = |it: &Value| it["unavailable-features"].as_array().is_some_and(Vec::is_empty);
    let is_offered = |name: &&str| defined.iter().any(|it| it["name"] == *name && is_whole(it));
    let properties = answer("features")?["model"]["props"].as_object()?;
    let mut features: Vec<&str> = properties
        .iter()
        .filter(|(_, is)| **is == true)
        .map(|(name, _)| name.as_str())
        .collect();
    features.sort_unstable();
    let digest = Sha256::digest(features.join(","));
    let processor = CpuCapabilities {
        kind: format!("{accelerator} {}", properties.get("vendor")?.as_str()?),
        features: hex::encode(&digest[..8]),
        flags: CpuFeatureSet::from_names(features),
        models: BASELINE_CPU_MODELS
            .into_iter()
            .filter(is_offered)
            .flat_map(CpuModel::new)
            .collect(),
    };
    Some(QemuFeatures {
        version: QemuVersion::deserialize(&answer("version")?["qemu"]).ok()?,
        processor,
        machine_versions: machine_versions(
            answer("machines")?
                .as_array()?
                .iter()
                .filter_map(|it| it["name"].as_str()),
        ),
    })
}
