//! A repeated request gets the same answer as the first. For this, the id of a request is stored with a hash of its
//! content, in the transaction of the change it made.

use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::view::ClusterView;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Entry, RequestRecord, Transaction};
use plasmavmc_types::{Generation, OperationId, RequestId, VmId, VmRecord};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::error::ApiError;

/// Identifies a mutating request, so that a retry is recognized.
#[derive(Debug, Clone)]
pub struct IdempotencyKey {
    id: Option<RequestId>,
    content_sha256: [u8; 32],
}

impl IdempotencyKey {
    /// `content` is the request without its id, and without fields that do not affect what is done.
    pub fn new(method: &str, id: &str, content: &impl Message) -> Result<Self, ApiError> {
        let id = match id {
            "" => None,
            id => {
                Some(RequestId::new(id).map_err(|invalid| ApiError::invalid_field("request_id", invalid.to_string()))?)
            }
        };
        let mut hash = Sha256::new();
        hash.update(method.as_bytes());
        hash.update([0]);
        hash.update(content.encode_to_vec());
        Ok(Self {
            id,
            content_sha256: hash.finalize().into(),
        })
    }

    /// What the first request with this id did, if there was one.
    pub fn previous_request(&self, view: &ClusterView, scope: &Scope) -> Result<Option<RequestRecord>, ApiError> {
        let Some(id) = &self.id else {
            return Ok(None);
        };
        let Some(first) = view.requests.get(id).map(|stored| &stored.value) else {
            return Ok(None);
        };
        let is_seen = first.vm.is_none_or(|vm| scope.is_visible_or_removed(view, vm));
        if !is_seen || first.content_sha256 != self.content_sha256 {
            return Err(ApiError::RequestIdReused(id.to_string()));
        }
        Ok(Some(first.clone()))
    }

    /// The operation that the first request with this id began, if there was such a request.
    pub fn previous_operation(&self, view: &ClusterView, scope: &Scope) -> Result<Option<OperationId>, ApiError> {
        let operation = |first: RequestRecord| first.operation.ok_or_else(|| ApiError::RequestVmDeleted(self.id()));
        self.previous_request(view, scope)?.map(operation).transpose()
    }

    /// Records what this request does, in the same transaction.
    pub fn record(
        &self,
        write: Transaction,
        vm: impl Into<Option<VmId>>,
        operation: Option<OperationId>,
    ) -> Transaction {
        self.add_record(write, vm.into(), operation, None)
    }

    /// The same for an update that leaves its VM with this record.
    pub fn record_update(&self, write: Transaction, record: &VmRecord) -> Transaction {
        self.add_record(write, Some(record.id()), None, Some(record.generation()))
    }

    fn add_record(
        &self,
        write: Transaction,
        vm: Option<VmId>,
        operation: Option<OperationId>,
        generation: Option<Generation>,
    ) -> Transaction {
        let Some(id) = &self.id else {
            return write;
        };
        let request = RequestRecord {
            content_sha256: self.content_sha256,
            vm,
            operation,
            generation,
            at_ms: wall_ms(),
        };
        write.create(Entry::Request(id.clone(), request))
    }

    pub fn has_id(&self) -> bool {
        self.id.is_some()
    }

    /// The id, for messages.
    pub fn id(&self) -> String {
        self.id.as_ref().map(ToString::to_string).unwrap_or_default()
    }
}
