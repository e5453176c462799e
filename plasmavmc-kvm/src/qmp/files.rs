//! Passes the files of block nodes to QEMU as descriptors, because it may not open them itself.

use std::os::fd::OwnedFd;
use std::path::PathBuf;

use plasmavmc_guard::wire::{InheritedFile, OpenMode};
use serde_json::{Value, json};

use super::{DISK_COMMAND_TIMEOUT, Qmp, QmpError};
use crate::pool_fs;

/// The file that a block node names, opened as QEMU would open it.
pub(crate) fn node_file(node: &Value) -> Option<InheritedFile> {
    let path = PathBuf::from(node["filename"].as_str()?);
    let mode = OpenMode::Disk {
        write: node["read-only"] != true,
        direct: node["cache"]["direct"] == true,
        pool_depth: pool_fs::depth(&path),
    };
    Some(InheritedFile(path, mode))
}

impl Qmp {
    /// Executes `blockdev-add`.
    pub(crate) async fn add_block_node(&self, node: Value) -> Result<(), QmpError> {
        // A storage daemon has no descriptor sets, and opens the file by its name.
        if let Some(file) = node_file(&node)
            && self.fd_sets().await?.is_some()
        {
            let opened = async {
                tokio::time::timeout(DISK_COMMAND_TIMEOUT, tokio::task::spawn_blocking(move || file.open())).await??
            };
            let file = opened.await.map_err(|error| QmpError::File(error.to_string()))?;
            return self.execute_with_file("blockdev-add", node, "filename", file).await;
        }
        self.execute_io("blockdev-add", node).await.map(drop)
    }

    /// Executes a command in which the argument `key` names a file.
    pub(crate) async fn execute_with_file(
        &self,
        command: &str,
        mut arguments: Value,
        key: &str,
        file: OwnedFd,
    ) -> Result<(), QmpError> {
        let set = self
            .send_and_await_reply("add-fd", json!({}), Some(file), false, DISK_COMMAND_TIMEOUT)
            .await?;
        arguments[key] = format!("/dev/fdset/{}", set["fdset-id"]).into();
        let done = self.execute_io(command, arguments).await;
        self.remove_fd_set(&set).await?;
        done.map(drop)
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
