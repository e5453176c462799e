//! Passes the files of block nodes to QEMU as descriptors, because it may not open them itself.

use plasmavmc_guard::wire::{InheritedFile, OpenMode};
use serde_json::{Value, json};

use super::{DISK_COMMAND_TIMEOUT, Qmp, QmpError};

/// The file that a block node names, opened as QEMU would open it.
pub(crate) fn node_file(node: &Value) -> Option<InheritedFile> {
    let mode = OpenMode::Disk {
        write: node["read-only"] != true,
        direct: node["cache"]["direct"] == true,
    };
    Some(InheritedFile(node["filename"].as_str()?.into(), mode))
}

impl Qmp {
    /// Executes `blockdev-add`.
    pub(crate) async fn add_block_node(&self, mut node: Value) -> Result<(), QmpError> {
        let mut set = None;
        // A storage daemon has no descriptor sets, and opens the file by its name.
        if let Some(file) = node_file(&node)
            && self.fd_sets().await?.is_some()
        {
            let opened = async {
                tokio::time::timeout(DISK_COMMAND_TIMEOUT, tokio::task::spawn_blocking(move || file.open())).await??
            };
            let file = opened.await.map_err(|error| QmpError::File(error.to_string()))?;
            let added = self
                .send_and_await_reply("add-fd", json!({}), Some(file), false, DISK_COMMAND_TIMEOUT)
                .await?;
            node["filename"] = format!("/dev/fdset/{}", added["fdset-id"]).into();
            set = Some(added);
        }
        let added = self.execute_io("blockdev-add", node).await;
        if let Some(set) = set {
            self.remove_fd_set(&set).await?;
        }
        added.map(drop)
    }

    /// Leaves each file open only in its block node, so that a deleted layer frees its space.
    pub(crate) async fn release_files(&self) -> Result<(), QmpError> {
        for set in self.fd_sets().await?.iter().filter_map(Value::as_array).flatten() {
            self.remove_fd_set(set).await?;
        }
        Ok(())
    }

    async fn fd_sets(&self) -> Result<Option<Value>, QmpError> {
        unless_refused(self.execute_io("query-fdsets", json!({})).await)
    }

    async fn remove_fd_set(&self, set: &Value) -> Result<(), QmpError> {
        unless_refused(
            self.execute_io("remove-fd", json!({ "fdset-id": set["fdset-id"] }))
                .await,
        )
        .map(drop)
    }
}

fn unless_refused(answer: Result<Value, QmpError>) -> Result<Option<Value>, QmpError> {
    match answer {
        Err(QmpError::Refused { .. }) => Ok(None),
        answer => answer.map(Some),
    }
}
