//! Converts transactions to the messages of `raft.proto`, in which they are stored in the log and sent between members.
//!
//! This is a storage format: every version must still be able to read what earlier versions wrote.

use crate::kv::{Compare, CompareTarget, KeyValue, KvError, Op, OpResult, Txn, TxnResult};
use crate::proto;

use super::kv::{convert_repeated, malformed_error, relation_from_number, relation_to_number};

/// Encodes a transaction as a command.
pub fn txn_to_command(txn: Txn) -> proto::TxnCommand {
    proto::TxnCommand {
        compares: txn.compares.into_iter().map(compare_to_command).collect(),
        success: txn.success.into_iter().map(op_to_command).collect(),
        failure: txn.failure.into_iter().map(op_to_command).collect(),
        membership: txn
            .membership
            .map(|id| crate::types::new_log_id(id.term, id.leader, id.index).into()),
    }
}

/// Decodes the transaction of a command.
pub fn txn_from_command(command: proto::TxnCommand) -> Result<Txn, KvError> {
    Ok(Txn {
        compares: convert_repeated("compares", command.compares, compare_from_command)?,
        success: convert_repeated("success", command.success, op_from_command)?,
        failure: convert_repeated("failure", command.failure, op_from_command)?,
        membership: command.membership.map(|id| crate::kv::MembershipId {
            term: id.term,
            leader: id.leader,
            index: id.index,
        }),
    })
}

/// Encodes the leader's answer to a member that forwarded a transaction.
pub fn encode_txn_response(answer: TxnResult) -> proto::TxnResponseRef {
    proto::TxnResponseRef {
        succeeded: answer.succeeded,
        revision: answer.revision,
        results: answer.results.into_iter().map(encode_op_result).collect(),
    }
}

/// Decodes the answer of a leader.
pub fn decode_txn_response(answer: proto::TxnResponseRef) -> Result<TxnResult, KvError> {
    Ok(TxnResult {
        succeeded: answer.succeeded,
        revision: answer.revision,
        results: convert_repeated("results", answer.results, decode_op_result)?,
    })
}

fn compare_to_command(compare: Compare) -> proto::CompareCommand {
    use proto::compare_command::Target;
    proto::CompareCommand {
        key: compare.key,
        relation: relation_to_number(compare.relation) as u32,
        target: Some(match compare.target {
            CompareTarget::CreateRevision(operand) => Target::CreateRevision(operand),
            CompareTarget::ModRevision(operand) => Target::ModRevision(operand),
            CompareTarget::Version(operand) => Target::Version(operand),
            CompareTarget::Value(operand) => Target::Value(operand),
        }),
    }
}

fn compare_from_command(command: proto::CompareCommand) -> Result<Compare, KvError> {
    use proto::compare_command::Target;
    Ok(Compare {
        // A number that exceeds `i32` is unknown too.
        relation: relation_from_number(i32::try_from(command.relation).unwrap_or(i32::MAX))?,
        target: match command.target {
            Some(Target::CreateRevision(operand)) => CompareTarget::CreateRevision(operand),
            Some(Target::ModRevision(operand)) => CompareTarget::ModRevision(operand),
            Some(Target::Version(operand)) => CompareTarget::Version(operand),
            Some(Target::Value(operand)) => CompareTarget::Value(operand),
            None => return Err(malformed_error("target", "is missing")),
        },
        key: command.key,
    })
}

fn op_to_command(op: Op) -> proto::OpCommand {
    use proto::op_command::Op as Command;
    proto::OpCommand {
        op: Some(match op {
            Op::Put { key, value } => Command::Put(proto::PutCommand { key, value }),
            Op::Delete { key } => Command::Delete(key),
            Op::DeletePrefix { prefix } => Command::DeletePrefix(prefix),
            Op::Get { key } => Command::Get(key),
        }),
    }
}

fn op_from_command(command: proto::OpCommand) -> Result<Op, KvError> {
    use proto::op_command::Op as Command;
    match command.op {
        Some(Command::Put(put)) => Ok(Op::Put {
            key: put.key,
            value: put.value,
        }),
        Some(Command::Delete(key)) => Ok(Op::Delete { key }),
        Some(Command::DeletePrefix(prefix)) => Ok(Op::DeletePrefix { prefix }),
        Some(Command::Get(key)) => Ok(Op::Get { key }),
        None => Err(malformed_error("op", "is missing")),
    }
}

fn encode_op_result(result: OpResult) -> proto::TxnResultRef {
    use proto::txn_result_ref::Result as Message;
    proto::TxnResultRef {
        result: Some(match result {
            OpResult::Affected(count) => Message::Touched(count),
            OpResult::Read(None) => Message::Missing(true),
            OpResult::Read(Some(kv)) => Message::Got(proto::RowRef {
                key: kv.key,
                row: Some(proto::Row {
                    create_revision: kv.create_revision,
                    mod_revision: kv.mod_revision,
                    version: kv.version,
                    value: kv.value,
                }),
            }),
        }),
    }
}

fn decode_op_result(message: proto::TxnResultRef) -> Result<OpResult, KvError> {
    use proto::txn_result_ref::Result as Message;
    match message.result {
        Some(Message::Touched(count)) => Ok(OpResult::Affected(count)),
        Some(Message::Missing(_)) => Ok(OpResult::Read(None)),
        Some(Message::Got(proto::RowRef { key, row: Some(row) })) => Ok(OpResult::Read(Some(KeyValue {
            key,
            value: row.value,
            create_revision: row.create_revision,
            mod_revision: row.mod_revision,
            version: row.version,
        }))),
        Some(Message::Got(proto::RowRef { row: None, .. })) => Err(malformed_error("got.row", "is missing")),
        None => Err(malformed_error("result", "is missing")),
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::kv::Relation;

    fn everything() -> Txn {
        let compare = |relation, target| Compare {
            key: "k".into(),
            relation,
            target,
        };
        Txn::default()
            .when(compare(Relation::Equal, CompareTarget::CreateRevision(1)))
            .when(compare(Relation::NotEqual, CompareTarget::ModRevision(2)))
            .when(compare(Relation::Greater, CompareTarget::Version(3)))
            .when(compare(Relation::Less, CompareTarget::Value("v".into())))
            .then(Op::Put {
                key: "a".into(),
                value: "1".into(),
            })
            .then(Op::Delete { key: "b".into() })
            .otherwise(Op::DeletePrefix { prefix: "".into() })
            .otherwise(Op::Get { key: "c".into() })
    }

    #[test]
    fn a_transaction_survives_the_log() {
        let bytes = txn_to_command(everything()).encode_to_vec();
        let command = proto::TxnCommand::decode(bytes.as_slice()).expect("decodes");
        assert_eq!(txn_from_command(command), Ok(everything()));
    }

    #[test]
    fn an_answer_survives_the_way_back_from_the_leader() {
        let answer = TxnResult {
            succeeded: false,
            revision: 4,
            results: vec![
                OpResult::Affected(0),
                OpResult::Read(None),
                OpResult::Read(Some(KeyValue {
                    key: "k".into(),
                    value: "".into(),
                    create_revision: 1,
                    mod_revision: 2,
                    version: 3,
                })),
            ],
        };
        assert_eq!(decode_txn_response(encode_txn_response(answer.clone())), Ok(answer));
    }

    #[test]
    fn what_is_missing_or_unknown_is_named() {
        let mut command = txn_to_command(everything());
        command.failure[1].op = None;
        assert_eq!(
            txn_from_command(command),
            Err(KvError::Malformed {
                reason: "failure[1].op is missing".into()
            })
        );
        let mut command = txn_to_command(everything());
        command.compares[3].relation = u32::MAX;
        let error = txn_from_command(command).expect_err("unknown relation");
        assert!(error.to_string().contains("compares[3].relation"), "{error}");
        let answer = proto::TxnResponseRef {
            results: vec![proto::TxnResultRef {
                result: Some(proto::txn_result_ref::Result::Got(proto::RowRef::default())),
            }],
            ..Default::default()
        };
        let error = decode_txn_response(answer).expect_err("no row");
        assert!(error.to_string().contains("results[0].got.row"), "{error}");
    }
}
