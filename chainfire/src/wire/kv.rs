//! Converts the messages of `kv.proto`.

use crate::kv::{
    Compare, CompareTarget, Consistency, Event, EventKind, GetResult, Key, KeyValue, KvError, Op, OpResult, RangePage,
    RangeQuery, Relation, Txn, TxnResult, WatchBatch,
};
use crate::proto;

/// The error for a missing or invalid field.
pub(super) fn malformed_error(field: &str, problem: &str) -> KvError {
    KvError::Malformed {
        reason: format!("{field} {problem}"),
    }
}

/// Converts each item of a repeated field. An error names the invalid item.
pub(super) fn convert_repeated<M, T>(
    field: &str,
    messages: Vec<M>,
    translate: impl Fn(M) -> Result<T, KvError>,
) -> Result<Vec<T>, KvError> {
    let mut all = Vec::with_capacity(messages.len());
    for (index, message) in messages.into_iter().enumerate() {
        all.push(translate(message).map_err(|error| match error {
            KvError::Malformed { reason } => KvError::Malformed {
                reason: format!("{field}[{index}].{reason}"),
            },
            other => other,
        })?);
    }
    Ok(all)
}

pub(super) fn relation_to_number(relation: Relation) -> i32 {
    match relation {
        Relation::Equal => proto::compare::Relation::Equal as i32,
        Relation::NotEqual => proto::compare::Relation::NotEqual as i32,
        Relation::Greater => proto::compare::Relation::Greater as i32,
        Relation::Less => proto::compare::Relation::Less as i32,
    }
}

pub(super) fn relation_from_number(number: i32) -> Result<Relation, KvError> {
    match proto::compare::Relation::try_from(number) {
        Ok(proto::compare::Relation::Equal) => Ok(Relation::Equal),
        Ok(proto::compare::Relation::NotEqual) => Ok(Relation::NotEqual),
        Ok(proto::compare::Relation::Greater) => Ok(Relation::Greater),
        Ok(proto::compare::Relation::Less) => Ok(Relation::Less),
        Err(_) => Err(malformed_error("relation", &format!("{number} is unknown"))),
    }
}

fn consistency(stale: bool) -> Consistency {
    if stale {
        Consistency::Stale
    } else {
        Consistency::Linearizable
    }
}

impl From<KeyValue> for proto::KeyValue {
    fn from(kv: KeyValue) -> Self {
        Self {
            key: kv.key,
            value: kv.value,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
        }
    }
}

impl From<proto::GetRequest> for (Key, Consistency) {
    fn from(request: proto::GetRequest) -> Self {
        (request.key, consistency(request.stale))
    }
}

impl From<GetResult> for proto::GetResponse {
    fn from(answer: GetResult) -> Self {
        Self {
            revision: answer.revision,
            kv: answer.kv.map(Into::into),
        }
    }
}

impl From<proto::RangeRequest> for RangeQuery {
    fn from(request: proto::RangeRequest) -> Self {
        Self {
            prefix: request.prefix,
            after: request.after,
            limit: request.limit as usize,
            revision: request.revision,
            consistency: consistency(request.stale),
            keys_only: request.keys_only,
        }
    }
}

impl From<RangePage> for proto::RangeResponse {
    fn from(answer: RangePage) -> Self {
        Self {
            revision: answer.revision,
            kvs: answer.kvs.into_iter().map(Into::into).collect(),
            more: answer.more,
        }
    }
}

impl From<proto::DeleteRequest> for Op {
    fn from(request: proto::DeleteRequest) -> Self {
        if request.prefix {
            Op::DeletePrefix { prefix: request.key }
        } else {
            Op::Delete { key: request.key }
        }
    }
}

impl TryFrom<proto::Compare> for Compare {
    type Error = KvError;

    fn try_from(message: proto::Compare) -> Result<Self, KvError> {
        use proto::compare::Target;
        Ok(Self {
            relation: relation_from_number(message.relation)?,
            target: match message.target {
                Some(Target::CreateRevision(operand)) => CompareTarget::CreateRevision(operand),
                Some(Target::ModRevision(operand)) => CompareTarget::ModRevision(operand),
                Some(Target::Version(operand)) => CompareTarget::Version(operand),
                Some(Target::Value(operand)) => CompareTarget::Value(operand),
                None => return Err(malformed_error("target", "is missing")),
            },
            key: message.key,
        })
    }
}

impl TryFrom<proto::Op> for Op {
    type Error = KvError;

    fn try_from(message: proto::Op) -> Result<Self, KvError> {
        use proto::op::Op as Message;
        match message.op {
            Some(Message::Put(put)) => Ok(Op::Put {
                key: put.key,
                value: put.value,
            }),
            Some(Message::Delete(delete)) => Ok(delete.into()),
            Some(Message::Get(get)) => Ok(Op::Get { key: get.key }),
            None => Err(malformed_error("op", "is missing")),
        }
    }
}

impl From<OpResult> for proto::OpResult {
    fn from(result: OpResult) -> Self {
        use proto::op_result::Result as Message;
        Self {
            result: Some(match result {
                OpResult::Affected(count) => Message::Touched(count),
                OpResult::Read(kv) => Message::Get(proto::GetOpResult { kv: kv.map(Into::into) }),
            }),
        }
    }
}

impl TryFrom<proto::TxnRequest> for Txn {
    type Error = KvError;

    fn try_from(request: proto::TxnRequest) -> Result<Self, KvError> {
        Ok(Self {
            compares: convert_repeated("compares", request.compares, Compare::try_from)?,
            success: convert_repeated("success", request.success, Op::try_from)?,
            failure: convert_repeated("failure", request.failure, Op::try_from)?,
            membership: None,
        })
    }
}

impl From<TxnResult> for proto::TxnResponse {
    fn from(answer: TxnResult) -> Self {
        Self {
            succeeded: answer.succeeded,
            revision: answer.revision,
            results: answer.results.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<Event> for proto::Event {
    fn from(event: Event) -> Self {
        let kind = match event.kind {
            EventKind::Put => proto::event::Kind::Put,
            EventKind::Delete => proto::event::Kind::Delete,
        };
        Self {
            kind: kind as i32,
            kv: Some(event.kv.into()),
        }
    }
}

impl From<WatchBatch> for proto::WatchResponse {
    fn from(batch: WatchBatch) -> Self {
        Self {
            events: batch.events.into_iter().map(Into::into).collect(),
            next_revision: batch.next_revision,
        }
    }
}

#[cfg(test)]
mod tests;
