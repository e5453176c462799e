//! The conversions that only a client needs.

use super::*;

impl From<proto::KeyValue> for KeyValue {
    fn from(kv: proto::KeyValue) -> Self {
        Self {
            key: kv.key,
            value: kv.value,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
        }
    }
}

impl From<proto::GetResponse> for GetResult {
    fn from(response: proto::GetResponse) -> Self {
        Self {
            revision: response.revision,
            kv: response.kv.map(Into::into),
        }
    }
}

impl From<RangeQuery> for proto::RangeRequest {
    fn from(query: RangeQuery) -> Self {
        Self {
            prefix: query.prefix,
            after: query.after,
            // A limit that exceeds `u32` is above every page limit anyway.
            limit: u32::try_from(query.limit).unwrap_or(u32::MAX),
            revision: query.revision,
            stale: query.consistency == Consistency::Stale,
            keys_only: query.keys_only,
        }
    }
}

impl From<proto::RangeResponse> for RangePage {
    fn from(response: proto::RangeResponse) -> Self {
        Self {
            revision: response.revision,
            kvs: response.kvs.into_iter().map(Into::into).collect(),
            more: response.more,
        }
    }
}

impl From<Compare> for proto::Compare {
    fn from(compare: Compare) -> Self {
        use proto::compare::Target;
        Self {
            key: compare.key,
            relation: relation_to_number(compare.relation),
            target: Some(match compare.target {
                CompareTarget::CreateRevision(operand) => Target::CreateRevision(operand),
                CompareTarget::ModRevision(operand) => Target::ModRevision(operand),
                CompareTarget::Version(operand) => Target::Version(operand),
                CompareTarget::Value(operand) => Target::Value(operand),
            }),
        }
    }
}

impl From<Op> for proto::Op {
    fn from(op: Op) -> Self {
        use proto::op::Op as Message;
        Self {
            op: Some(match op {
                Op::Put { key, value } => Message::Put(proto::PutRequest { key, value }),
                Op::Delete { key } => Message::Delete(proto::DeleteRequest { key, prefix: false }),
                Op::DeletePrefix { prefix } => Message::Delete(proto::DeleteRequest {
                    key: prefix,
                    prefix: true,
                }),
                Op::Get { key } => Message::Get(proto::GetOp { key }),
            }),
        }
    }
}

impl TryFrom<proto::OpResult> for OpResult {
    type Error = KvError;

    fn try_from(message: proto::OpResult) -> Result<Self, KvError> {
        use proto::op_result::Result as Message;
        match message.result {
            Some(Message::Touched(count)) => Ok(OpResult::Affected(count)),
            Some(Message::Get(got)) => Ok(OpResult::Read(got.kv.map(Into::into))),
            None => Err(malformed_error("result", "is missing")),
        }
    }
}

impl From<Txn> for proto::TxnRequest {
    fn from(txn: Txn) -> Self {
        Self {
            compares: txn.compares.into_iter().map(Into::into).collect(),
            success: txn.success.into_iter().map(Into::into).collect(),
            failure: txn.failure.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<proto::TxnResponse> for TxnResult {
    type Error = KvError;

    fn try_from(response: proto::TxnResponse) -> Result<Self, KvError> {
        Ok(Self {
            succeeded: response.succeeded,
            revision: response.revision,
            results: convert_repeated("results", response.results, OpResult::try_from)?,
        })
    }
}

impl TryFrom<proto::Event> for Event {
    type Error = KvError;

    fn try_from(message: proto::Event) -> Result<Self, KvError> {
        Ok(Self {
            kind: match proto::event::Kind::try_from(message.kind) {
                Ok(proto::event::Kind::Put) => EventKind::Put,
                Ok(proto::event::Kind::Delete) => EventKind::Delete,
                Err(_) => return Err(malformed_error("kind", &format!("{} is unknown", message.kind))),
            },
            kv: message.kv.ok_or_else(|| malformed_error("kv", "is missing"))?.into(),
        })
    }
}

impl TryFrom<proto::WatchResponse> for WatchBatch {
    type Error = KvError;

    fn try_from(response: proto::WatchResponse) -> Result<Self, KvError> {
        Ok(Self {
            events: convert_repeated("events", response.events, Event::try_from)?,
            next_revision: response.next_revision,
        })
    }
}
